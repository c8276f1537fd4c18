"""A set that holds weak references to connections.

`WeakSet` cannot hold apsw's connections, because it gives its references a callback. The destructor
of a connection calls the callbacks while the garbage collector can still find the connection. If
the collector runs then, it destroys the connection a second time, and the process crashes. The
references here have no callback.
"""

from collections.abc import Iterator
from weakref import ref


class WeakConnections[T]:
    """A thread-safe set of weakly referenced connections."""

    def __init__(self) -> None:
        self._references: set[ref[T]] = set()
        self._prune_threshold = 64
        """With more references than this, `add` drops the dead ones."""

    def add(self, connection: T) -> None:
        """Add a connection."""
        self._references.add(ref(connection))
        if len(self._references) > self._prune_threshold:
            for reference in self._references.copy():
                if reference() is None:
                    self._references.discard(reference)
            self._prune_threshold = max(64, 2 * len(self._references))

    def discard(self, connection: T) -> None:
        """Remove a connection, if it is in the set."""
        self._references.discard(ref(connection))

    def __iter__(self) -> Iterator[T]:
        connections = [reference() for reference in self._references.copy()]
        return iter([connection for connection in connections if connection is not None])

    def __bool__(self) -> bool:
        return any(reference() is not None for reference in self._references.copy())
