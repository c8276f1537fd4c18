"""Guards the imports that the engine delays until a feature is first used."""

from collections.abc import Generator
from contextlib import contextmanager

from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.sqlite.forking import in_sqlite


@contextmanager
def importing() -> Generator[None]:
    """A block of import statements. Raises Unavailable if the process has no descriptors left.

    A fork waits for the block, because the child would wait forever for a half-imported module.
    """
    with in_sqlite(), map_errors("A module of PyESDB"):
        yield
