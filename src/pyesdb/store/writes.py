"""Re-exports `Append`, because pickles of the first release refer to this module."""

from pyesdb.model.appends import Append

__all__ = ["Append"]
