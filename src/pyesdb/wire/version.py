"""`pyesdb.__version__`. Reading it is slow, so the package imports this module lazily."""

from pyesdb.wire.messages import package_version

__version__ = package_version()
