"""Finds the local stores that have changed, and reads their journals for the shipper.

Invariant: a store stays active until the bucket has its committed state, and each later commit
makes the store active again.
"""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from weakref import ref

from pyesdb.engine.node import reconcile
from pyesdb.engine.node.catalog.catalog import Record
from pyesdb.engine.node.locking import run_locked, run_without_writers
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.replicas.files import has_waiting, is_here, read_idle_state
from pyesdb.engine.shipping.history import Point
from pyesdb.engine.sqlite import cipher
from pyesdb.engine.sqlite.connection import FileConnection
from pyesdb.engine.sqlite.files import content_stamp, size_of
from pyesdb.engine.sqlite.forking import in_sqlite
from pyesdb.engine.store.offline.commit import last_state
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading import progress
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.engine.store.writing import journal
from pyesdb.model.errors import StoreRemoved, Unavailable
from pyesdb.platform.files import READ, read_at, remove_file
from pyesdb.platform.inotify import DirectoryWatcher
lazy from pyesdb.engine.store.writing import waiting

_LOCK_S = 1.0
_FIRST_READ_BYTES = 64 << 10

_Records = Iterator[tuple[journal.Record, int]]
"""Records of a journal, each with the file offset after it."""


@dataclass(slots=True, eq=False)
class LocalStore:
    """One incarnation in the directory or its trash."""

    record: Record
    folder: Path
    state: Point | None = None
    """The committed state at the last check; None if the store has no local file. If the last entry
    waits until the replica is opened, the chain is empty."""
    is_replica: bool = False
    key: str = ""
    """See `Span.key`."""
    connection: ref[FileConnection] | None = None
    """The connection through which `state` was read, if the store was open."""
    key_connection: ref[FileConnection] | None = None
    """The value of `connection` when `key` was last read."""
    behind: tuple[int, int] | None = None
    """An unshipped entry, and the time up to which the bucket has all changes of the store."""
    error: str = ""
    retry_at: float = 0.0
    """The earliest time to retry a failed base (monotonic seconds)."""
    unlinked_rounds: int = 0
    """The number of rounds in which the journal lacked the bucket's next entry."""
    stamp: tuple[int, ...] = ()
    """The result of `read_stamp` when the store last became idle."""
    closed_state: tuple[tuple[int, ...], Point] | None = None
    """The closed file's stamp and state, cached to avoid reopening the file."""
    cursor: tuple[int, int] = (-1, 0)
    """The last entry that was read, and the file offset after its record."""
    trimmed_to: int = -1
    """The journal has no closed files up to this entry, so rounds need not list its files."""
    missing_link: bytes = b""
    """A chain hash with no successor in the journal, cached so that later rounds skip the read."""

    def mark_shipped(self) -> None:
        """Mark the store as fully shipped. Keep a failed base's error until its retry is due."""
        self.behind, self.unlinked_rounds = None, 0
        if time.monotonic() >= self.retry_at:
            self.error = ""

    def read_stamp(self) -> tuple[int, ...]:
        """Return a change stamp. It includes the journal size: commits may share an mtime."""
        size = journal.active_file_size(self.folder)
        if self.is_replica:
            size += size_of(f"{self.folder}/{waiting.NAME}")
        return *content_stamp(f"{self.folder}/store.db"), size

    def read_key(self) -> str:
        """See `Span.key`."""
        if not os.path.lexists(f"{self.folder}/{cipher.CHECK}"):  # much cheaper than a failed read
            return ""
        check = cipher.read_check(self.folder / "store.db")
        return check.salt if check else ""

    def update_key(self) -> None:
        """Read `key` after `state`. A new key replaces the file, and so needs a new connection."""
        if self.connection is None or self.connection is not self.key_connection:
            self.key, self.key_connection = self.read_key(), self.connection

    def was_removed_without_journal(self) -> bool:
        """Whether the store is in the trash, and its journal lacks even the sealing entry."""
        return not self.record.ready and self.folder.exists() and journal.is_empty(self.folder)

    def read_after(self, end: Point, state: Point, size: int) -> list[journal.Record]:
        """The committed records after `end`, up to `state` or about `size` bytes.

        The list is empty if the journal lacks the entry after `end`.
        """
        if end.chain == self.missing_link or state.seq <= end.seq:
            return []
        offset = self.cursor[1] if self.cursor[0] == end.seq else 0
        if offset and self.trimmed_to == end.seq:
            in_open_file = _iter_records(f"{self.folder}/{journal.NAME}", offset)
            if records := self._select_committed(end, state, size, in_open_file):
                self.trimmed_to = records[-1].seq
                return records
        for start in (offset, 0, 0):  # a writer may close a file during a read
            if records := self._select_committed(
                end, state, size, self._read_records(end.seq, start)
            ):
                return records
        self.missing_link = end.chain
        return []

    def _select_committed(
        self, end: Point, state: Point, size: int, source: _Records
    ) -> list[journal.Record]:
        """Return the records whose commit is confirmed by `state` or by a later record."""
        committed: list[journal.Record] = []
        chain, candidates = end.chain, dict[bytes, tuple[journal.Record, int]]()
        for record, offset in source:
            if record.before in candidates:
                previous, previous_end = candidates[record.before]
                committed.append(previous)
                self.cursor = previous.seq, previous_end
                chain, candidates, size = previous.after, {}, size - len(previous.data)
                if size <= 0:
                    break
            if record.before == chain and record.seq <= state.seq:
                if record.after == state.chain:
                    self.cursor = record.seq, offset
                    return [*committed, record]
                candidates[record.after] = record, offset
        return committed

    def _read_records(self, after: int, start: int) -> _Records:
        closed = [file.path for file in journal.closed_files(self.folder) if file.seq > after]
        for path in (*closed, f"{self.folder}/{journal.NAME}"):
            yield from _iter_records(path, start)
            start = 0

    def trim_journal(self, seq: int) -> None:
        """Delete the journal's closed files up to the shipped entry `seq`."""
        with suppress(FileNotFoundError):
            for file in journal.closed_files(self.folder):
                if file.seq <= seq:
                    remove_file(file.path, missing_ok=True)
        self.trimmed_to = seq

    def clear_journal(self, end: Point) -> None:
        """Under the write lock: empty the journal, unless a record follows `end`."""
        if not any(record.seq > end.seq for record, _ in self._read_records(end.seq, 0)):
            journal.clear(self.folder)
            self.cursor = end.seq, 0
        self.stamp = self.read_stamp()


def _iter_records(path: Path | str, start: int) -> _Records:
    for record, offset in journal.parse_records(_read_from(path, start)):
        yield record, start + offset


def _read_from(path: Path | str, start: int) -> bytes:
    """Read from `start` to the end. Use few system calls, as each must reacquire the GIL."""
    try:
        descriptor = os.open(path, READ)
    except FileNotFoundError:
        return b""
    try:
        data = read_at(descriptor, _FIRST_READ_BYTES, start)
        if len(data) == _FIRST_READ_BYTES:
            data = read_at(descriptor, max(0, os.fstat(descriptor).st_size - start), start)
        return data
    finally:
        os.close(descriptor)


class LocalStores:
    """Tracks which of a node's stores need shipping. Not thread-safe."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.all: dict[int, LocalStore] = {}
        self.active: set[LocalStore] = set()
        self.position = 0
        """The position of the catalog at the last `scan`."""
        self._watcher = DirectoryWatcher[LocalStore](in_sqlite)
        self._polled: set[LocalStore] = set()
        """The idle stores that inotify does not watch."""
        self._states_from_owners: dict[int, tuple[int, bytes]] = {}
        """From the last `scan`. Otherwise each round would open the other processes' stores."""

    def scan(self) -> None:
        """Activate the stores whose records or files have changed."""
        node = self._node
        records, position = node.catalog.changed_after(self.position)
        if records:
            ids = {record.store_id for record in records}
            trashed = [record for record in node.catalog.trash() if record.store_id in ids]
            for record in (*trashed, *records):
                if record.ready or record.in_trash:
                    self._track(record)
            changed = {number for id_ in ids for number in node.catalog.list_incarnations(id_)}
            for incarnation in node.catalog.erased_among(self.all.keys() & changed):
                self._forget(self.all.pop(incarnation))
        self.position = position
        for store in {*self._watcher.take(), *self._polled} - self.active:
            self._watch(store)
        for runtime in node.unsettled():  # the file of a stuck replica does not change
            if runtime.health.problem and runtime.incarnation in self.all:
                self.active.add(self.all[runtime.incarnation])
        if node.siblings is not None:
            store_ids = [store.record.store_id for store in self.active]
            self._states_from_owners = node.siblings.read_open_states(store_ids)

    def _track(self, record: Record) -> None:
        folder = self._node.layout.folder(record.store_id)
        store = self.all.setdefault(record.incarnation, LocalStore(record, folder))
        store.record = record
        store.is_replica = self._node.replication is not None
        store.folder = folder if record.ready else reconcile.trash_folder(self._node, record)
        self.active.add(store)

    def _forget(self, store: LocalStore) -> None:
        self._watcher.discard(store)
        self._polled.discard(store)
        self.active.discard(store)

    def _watch(self, store: LocalStore) -> None:
        is_watched = self._watcher.add(store, str(store.folder))  # first, so no write is missed
        (self._polled.discard if is_watched else self._polled.add)(store)
        (self.active.discard if store.read_stamp() == store.stamp else self.active.add)(store)

    def read_state(self, store: LocalStore) -> Point | None:
        """The committed state of a store, without its time; None if the store has no file here."""
        node, record, store.connection = self._node, store.record, None
        if not record.ready:
            return self._read_trashed_state(store)
        if from_owner := self._states_from_owners.pop(record.incarnation, None):  # only once
            return Point(*from_owner, 0)
        runtime = node.running(record.store_id)
        if runtime is not None and (runtime.applier.is_open or runtime.health.problem):
            return self._peek_state(store)
        if store.is_replica and has_waiting(node, record):
            replica = read_idle_state(node, record)
            if replica is not None and replica.waiting:
                return Point(replica.received, b"", 0)
        stamp = store.read_stamp()
        if store.closed_state and store.closed_state[0] == stamp:
            return store.closed_state[1]
        if store.is_replica:
            if (cached := node.file_states.get(record.incarnation, stamp[:-1])) and cached.exists:
                return Point(cached.entry, cached.chain, 0)
            if not stamp[0] or not is_here(node, record):
                return None
        with node.open_stores.visit(record.store_id):
            state = self._peek_state(store)
        has_wal = stamp[2] > 0  # a commit in the WAL may become visible without a new stamp
        store.closed_state = None if has_wal else (stamp, state)
        return state

    def _peek_state(self, store: LocalStore) -> Point:
        def read(reader: Reader) -> Point:
            state, store.connection = progress.state(reader), ref(reader.connection)
            return Point(state.seq, state.chain, 0)

        runtime = self._runtime(store.record)
        if problem := runtime.health.problem:
            raise Unavailable(f"The replica does not follow its log: {problem}")
        return runtime.peek(read, is_brief=True)

    def apply_waiting(self, store: LocalStore) -> Point:
        """Apply the waiting entries, which adds them to the journal. Return the new state."""
        with self._node.open_stores.visit(store.record.store_id, keep_if_used=False):
            return self._peek_state(store)

    def catch_up(self, store: LocalStore) -> Point:
        """Apply every committed entry to the replica, and return its state."""
        self._runtime(store.record).catch_up(_LOCK_S)
        return self._peek_state(store)

    def _read_trashed_state(self, store: LocalStore) -> Point | None:
        path, store_id = store.folder / "store.db", store.record.store_id

        def read() -> Point | None:
            if not path.exists() or journal.is_empty(store.folder):
                return None
            state = last_state(path, self._node.keys.of(store_id))
            return Point(state.seq, state.chain, 0)

        return run_locked(self._node, store_id, time.monotonic() + _LOCK_S, read)

    def _runtime(self, record: Record) -> StoreRuntime:
        runtime = self._node.running(record.store_id)
        # If another process has replaced the store, its predecessor still runs here.
        if runtime is None or runtime.incarnation != record.incarnation:
            runtime = self._node.runtime(record.store_id, _LOCK_S)
        if runtime.incarnation != record.incarnation:
            raise StoreRemoved(f"Store {record.store_id!r} was replaced.")
        return runtime

    def settle(self, store: LocalStore) -> None:
        """Empty the journal of a store that has nothing to ship, and wait for its next change."""
        node, state, record = self._node, store.state, store.record
        store.stamp = store.read_stamp()
        if state and record.ready and not (node.exclusive and journal.is_empty(store.folder)):
            try:  # the lock also proves that no earlier commit is in flight
                run_without_writers(
                    node, self._runtime(record), 0.0, lambda: store.clear_journal(state)
                )
            except Unavailable:
                return
        if self.read_state(store) != state:
            return
        if state is None and node.replication and not node.replication.keeps(record.incarnation):
            self._forget(store)  # `scan` finds it again if its placement changes
        else:
            self._watch(store)

    def close(self) -> None:
        """Release the inotify watches."""
        self._watcher.close()
