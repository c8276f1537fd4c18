"""Authenticates clients, and controls what each client may do and see."""

from pyesdb.server.access.rights import Identity

__all__ = ["Identity"]  # returned by the `authenticate` function of `pyesdb.server.app`
