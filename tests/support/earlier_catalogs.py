"""Catalogs that begin at a fixed position, for tests in which incarnations must coincide."""

from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from pyesdb.engine.node.startup import system_store


@contextmanager
def catalogs_beginning_after(position: int = 0) -> Iterator[None]:
    """New databases get this first position instead of a random one. Also a decorator."""
    with patch.object(system_store, "random_start_position", return_value=position):
        yield
