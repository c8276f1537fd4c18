"""Caches the facts of a node's stores: in memory while a store is open, and then in its folder.

Invariants:
- A commit does not touch the cache.
- Facts are returned only after a check: of the last entry if the store is open, else of its stamp.
- Nothing about an encrypted store is saved, and neither is the reason of a parked event.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from pyesdb.engine.node.catalog.catalog import Record
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.summaries import files
from pyesdb.engine.node.summaries.reading import StoreFacts, read_facts
from pyesdb.engine.sqlite.cipher import read_check
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.progress import read_last_state
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.runtime.telemetry.log import store_logger as logger


class _Cached(NamedTuple):
    facts: StoreFacts
    stamp: files.Stamp | None = None
    """Set if the store has closed, and its file of facts is missing or lacks the reasons."""


class SummaryCache:
    """Thread-safe without a mutex: a lost update only causes another read."""

    def __init__(self, node: Context) -> None:
        self._node = node
        self._cached: dict[int, _Cached] = {}
        """By incarnation."""

    def find(self, record: Record) -> StoreFacts | None:
        """Return a store's current facts, or None if it would have to open. Raises PyesdbError."""
        runtime = self._node.running(record.store_id)
        if runtime is None or not runtime.files.is_open:
            return self._find_stamped(self._node.layout.file(record.store_id), record.incarnation)
        if runtime.incarnation != record.incarnation:
            return None
        with self._node.open_stores.visit(record.store_id):  # the store may be closing
            return self.peek(runtime)

    def _find_stamped(self, path: Path, incarnation: int) -> StoreFacts | None:
        if (stamp := files.read_stamp(path)) is None:
            return None
        cached = self._cached.get(incarnation)
        facts = cached.facts if cached and cached.stamp == stamp else files.load(path, stamp)
        return facts if facts and facts.summary.incarnation == incarnation else None

    def peek(self, runtime: StoreRuntime) -> StoreFacts:
        """Return a store's current facts. This opens its files, but does not count as a use."""
        return runtime.peek(partial(self._read, runtime.incarnation), is_brief=True)

    def _read(self, incarnation: int, reader: Reader) -> StoreFacts:
        cached = self._cached.get(incarnation)
        if cached is None or cached.facts.chain != read_last_state(reader).chain:
            cached = self._cached[incarnation] = _Cached(read_facts(reader, incarnation))
        return cached.facts

    def on_closing(self, runtime: StoreRuntime) -> None:
        """Save the facts of a store that is about to close. Only for its leader. Never raises."""
        path, incarnation = runtime.path, runtime.incarnation
        if runtime.end_error or runtime.health.failure or runtime.health.is_halted:
            return
        try:
            if self._find_stamped(path, incarnation) is None:
                runtime.files.empty_wal()
                read = partial(runtime.files.read_as_leader, partial(self._read, incarnation))
                self.read_and_save(path, read)
        except Exception as error:  # noqa: BLE001  (the store is opened when its facts are needed)
            logger.debug("Store %s closes without a summary: %r", runtime.store_id, error)

    def read_and_save(self, path: Path, read: Callable[[], StoreFacts]) -> StoreFacts:
        """Stamp a store's file, call `read`, and keep the result for as long as the stamp lasts."""
        stamp = None if self._node.read_only else files.take_stamp(path)
        facts = read()
        if stamp is not None:
            self._cached[facts.summary.incarnation] = _Cached(facts, stamp)
            saved = _drop_reasons(facts)
            if read_check(path) is None and files.save(path, stamp, saved) and saved == facts:
                self._cached.pop(facts.summary.incarnation, None)
        return facts

    def forget(self, incarnation: int) -> None:
        """Release the memory of a removed store."""
        self._cached.pop(incarnation, None)


def _drop_reasons(facts: StoreFacts) -> StoreFacts:
    """A reason may quote personal data, so it is kept out of the file."""
    subscriptions = tuple(
        replace(each, last_reason="", retry_reason="") for each in facts.sample.subscriptions
    )
    return replace(facts, sample=replace(facts.sample, subscriptions=subscriptions))
