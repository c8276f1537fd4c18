"""Who a client is, and what it may do and see."""

from pyesdb.server.access.rights import Identity

__all__ = ["Identity"]  # what the `authenticate` function of `pyesdb.server.app` returns
