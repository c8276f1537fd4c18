"""Notices that a worker's read model has gone back, for example in a failover or a restore.

A worker caches each store's checkpoint, and reads it again only when the store changes. So a quiet
store would stay behind. A read model counts as changed if a checkpoint has gone back, or if its
*stamp* differs. The worker then reads all its checkpoints again (see `ModelChecks`).
"""

import os
from collections.abc import Callable
from dataclasses import dataclass, field

from pyesdb.projections.many_stores.store_progress import StoreProgress


@dataclass(eq=False, slots=True)
class ModelWatch:
    """The state of one read model. It outlives the connections."""

    on_change: Callable[[ModelWatch], None]
    """Makes the worker read all checkpoints again."""
    path: str = ""
    """The file, if the worker opens it itself."""
    round: int = 0
    """A connection reads the stamp in its first transaction after this number has changed."""
    stores: set[StoreProgress] = field(default_factory=set[StoreProgress])
    """The projections and stores that use the read model."""
    sentinels: dict[str, StoreProgress] = field(default_factory=dict[str, StoreProgress])
    """The store that each projection has advanced last, because a restore takes it back first."""
    unchecked: set[str] = field(default_factory=set[str])
    """The projections whose next turn compares the marker with the tables."""
    drops: dict[str, int] = field(default_factory=dict[str, int])
    """Each projection's `Listing.drops` at the last such comparison."""
    _has_advanced: bool = False
    _stamp: object = None
    _closed_state: object = None
    """The state of the file when it was closed. None while it is open."""
    _has_other_writer: bool = False

    def compare(self, stamp: object) -> None:
        """Record the stamp that a transaction has read."""
        previous, self._stamp = self._stamp, stamp
        if previous is not None and previous != stamp:
            self.on_change(self)

    def on_advance(self, store: StoreProgress) -> None:
        """Record that a checkpoint has just moved."""
        self.sentinels[store.name] = store
        self._has_advanced = True

    def add_store(self, store: StoreProgress) -> None:
        """Add a store. It is its projection's sentinel until another checkpoint moves."""
        self.stores.add(store)
        self.sentinels.setdefault(store.name, store)

    def remove_store(self, store: StoreProgress) -> None:
        """Remove a store. If it was the sentinel, no store is known to go back first."""
        self.stores.discard(store)
        if self.sentinels.get(store.name) is not store:
            return
        del self.sentinels[store.name]
        self._has_advanced = False
        for other in self.stores:
            if other.name == store.name:
                self.sentinels[store.name] = other
                return

    def on_opening(self) -> None:
        """Call this before the file is opened."""
        self._has_other_writer |= self._is_changed_while_closed()
        self._closed_state = None

    def on_closed(self, *, had_other_writer: bool) -> None:
        """Call this after the file was closed."""
        self._has_other_writer |= had_other_writer
        self._closed_state = _read_file_state(self.path)

    def start_check(self) -> bool:
        """Return whether a check needs a transaction: not in a file that only this worker wrote."""
        self.round += 1
        if not self.path:
            return True
        is_changed = self._has_other_writer or self._is_changed_while_closed()
        self._has_other_writer = False
        if is_changed and not self._has_advanced:  # `cp` may keep the stamp and any one checkpoint
            self.on_change(self)
        return is_changed

    def _is_changed_while_closed(self) -> bool:
        state = self._closed_state
        return state is not None and state != _read_file_state(self.path)


def _read_file_state(path: str) -> list[tuple[int, int, int]]:
    """Identify the content of a SQLite file without opening it. Readers leave an empty WAL."""
    states: list[tuple[int, int, int]] = []
    for name in path, f"{path}-wal":
        try:
            stat = os.stat(name)
        except OSError, ValueError:
            continue
        if stat.st_size:
            states.append((stat.st_ino, stat.st_size, stat.st_mtime_ns))
    return states
