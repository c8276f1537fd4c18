"""Re-exports `Carried`, because pickled events refer to this module."""

from pyesdb.types.registry import Carried

__all__ = ["Carried"]
