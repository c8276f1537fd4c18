"""Stores the snapshots of `handle`. The sync and the async API share these coroutines.

Invariants:
- A snapshot never comes from an object that `decide` has seen.
- A snapshot never restores the state of a deleted stream, or a redacted value.
- A failure is only logged, without any value of the state, because the command has succeeded.
"""

# pyright: reportPrivateUsage=false

from msgspec import Raw
from msgspec.structs import replace

from pyesdb.api import requests
from pyesdb.api.decision_store import DecisionStore, for_each
from pyesdb.api.decisions import Result, get_stream_result
from pyesdb.api.state_loading import LOADS
from pyesdb.deciders.folding import Fold
from pyesdb.deciders.snapshots import SnapshotCodec, UnstorableState
from pyesdb.model import errors as e
from pyesdb.model.calls.outcomes import Done
from pyesdb.model.calls.queries import Head, Snapshots
from pyesdb.model.durations import to_datetime
from pyesdb.model.events import RecordedEvent
from pyesdb.model.results import Snapshot, StreamInfo, build_snapshot
from pyesdb.model.selectors import select
from pyesdb.model.states import StreamVersion
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.runtime.telemetry.log import logger

_reported: set[tuple[str, str]] = set()


class SnapshotWriter[S]:
    """Stores a snapshot of a stream when `interval` events have followed its last one."""

    def __init__(
        self, store: DecisionStore, codec: SnapshotCodec[S], stream: str, interval: int
    ) -> None:
        self._store = store
        self._codec = codec
        self._stream = stream
        self._interval = interval
        self._had_long_load = False

    async def record_long_load(self, fold: Fold[S], version: StreamVersion) -> None:
        """Store a snapshot after a long load, so that neither a retry nor the next call repeats it.

        This precedes `decide`, and it ignores the call's deadline.
        """
        is_long = fold.loaded_count > 2 * self._interval
        if not (is_long and fold.may_store_snapshot and isinstance(version, int)):
            return
        try:
            backend = await result_of(self._store._store())
            if backend.may_lag:  # no append has confirmed the load, so it may predate a deletion
                await result_of(backend.catch_up(backend.timeout_s))
            info = await result_of(self._store.stream_info(self._stream))
            if info.first_version > version:
                return  # the stream may have been deleted, and its next events begin a new state
            if await self._has_retention_limit(info):
                # A later call could lose this snapshot during its decision, and store no other.
                # Its append would then hide events that nothing covers.
                return
            if fold.snapshot is not None and await self._read_base(fold) is None:
                return  # a deleted snapshot must not live on in a new one
            fold.visible_from = info.first_version
            self._had_long_load = True
            await self._submit(fold, version)
        except Exception as error:  # noqa: BLE001  (the decision needs no snapshot)
            self._log_failure("after a long load", error)

    async def _has_retention_limit(self, info: StreamInfo) -> bool:
        config = (await result_of(self._store.info())).config
        limits = info.max_count, info.max_age, config.max_count, config.max_age
        return any(limit is not None for limit in limits)

    def check_storable(self, fold: Fold[S]) -> None:
        """Raise before the append if a limit will hide events that no snapshot could cover."""
        count = fold.loaded_count + fold.stored_count
        if fold.has_limit and (fold.snapshot is None or self._is_due(fold, count)):
            try:
                self._codec.encode(fold.state)
            except UnstorableState as error:
                raise e.RequestError(
                    f"This stream has a retention limit, so its state needs snapshots. Nothing was "
                    f"stored. {error}"
                ) from error.__cause__

    async def record_append(
        self, fold: Fold[S], loaded_version: StreamVersion, result: Result
    ) -> None:
        """Store a snapshot if one is due. `fold` includes the appended events."""
        part = get_stream_result(result, self._stream)
        if part is None or part.version is None or not fold.may_store_snapshot:
            return
        last_snapshot = fold.base if fold.source == self._codec.source else -1
        is_due = self._is_due(fold, part.version - last_snapshot)
        if not (is_due or self._had_long_load):
            return
        if fold.stored_count != part.count:  # a scavenge removed events, so the state is incomplete
            return
        if not isinstance(loaded_version, int):  # there was no stream, so nothing can outdate it
            fold.loaded_at = part.position or 0
        try:
            if is_due or await self._read_base(fold) is None:  # the long load's snapshot is gone
                await self._record(fold, part.version)
        except Exception as error:  # noqa: BLE001  (the command has succeeded in any case)
            self._log_failure(f"for the stream of the event at position {part.position}", error)

    def _is_due(self, fold: Fold[S], uncovered: int) -> bool:
        return uncovered >= self._interval or fold.is_at_max_count(uncovered)

    def _log_failure(self, occasion: str, error: Exception) -> None:
        """Most errors are logged by class, because their text may have personal data."""
        if not isinstance(error, UnstorableState):
            reason = error if isinstance(error, e.Unavailable) else type(error).__name__
            logger.warning("No snapshot was stored %s: %s", occasion, reason)
        elif _is_first_report(self._codec.prefix, str(error)):
            logger.warning("%s stores no snapshots of such states. %s", self._codec.prefix, error)

    async def _record(self, decided: Fold[S], version: int) -> None:
        """Fold the decision's state again, because `decide` may have changed it, and store that."""
        loaded_at = decided.loaded_at
        for attempt in range(LOADS):
            base = await self._read_base(decided)
            is_base_gone = base is None and decided.snapshot is not None
            if is_base_gone:
                base = await self._find_successor(decided)
                if base is not None and base.version >= version:
                    return  # it covers this command
            if base is None and await self._is_deleted(decided, version - decided.stored_count):
                return
            if base is None and is_base_gone and not decided.has_only_visible_events(version):
                return  # nothing else has that state, so the next load finds it incomplete
            fold = None if attempt or is_base_gone else decided.replay()
            if fold is None:
                fold = await self._read_again(decided, base, version)
            fold.loaded_at = loaded_at
            if await self._submit(fold, version):
                return
            loaded_at = await result_of(self._store._ask(Head()))

    async def _submit(self, fold: Fold[S], version: int) -> bool:
        """Store a fold's state, and rebase the fold. Return False if a redaction has outdated it.

        The store also skips a snapshot that a recovery or a deletion may have outdated.
        """
        codec = self._codec
        stream = self._stream
        first_version = fold.count_missing(version)
        if first_version > version:
            return True  # all events are hidden, and a recovery would keep such a snapshot
        metadata = codec.metadata(fold.types, 0 if fold.is_complete(version) else first_version)
        data = Raw(codec.encode(fold.state))
        command = requests.record_snapshot(codec.source, stream, version, data, metadata)
        guarded_command = replace(command, loaded_at=fold.loaded_at)
        outcome = await result_of(self._store._submit(guarded_command))
        created_us = outcome.value if isinstance(outcome, Done) else None
        if created_us:
            content = command.data, command.metadata, to_datetime(created_us)
            fold.rebase(build_snapshot(codec.source, stream, version, *content))
        return created_us is not None

    async def _read_again(self, decided: Fold[S], base: Snapshot | None, version: int) -> Fold[S]:
        """Fold the same versions from the store, starting from `base` if there is one.

        An ordinary load would miss events that retention has hidden, which the snapshot must cover.
        """
        fold = decided.restart(base)
        first = decided.count_missing(version) if base is None else base.version + 1
        versions = range(first, version + 1)

        def add(event: RecordedEvent) -> None:
            if event.version in versions:
                fold.add_next(event)

        after = 0 if base is None else decided.loaded_after
        await for_each(
            self._store.read_all(after=after, select=select.stream(self._stream), hidden=True), add
        )
        if fold.loaded_count != len(versions) or fold.has_gap(version):
            raise e.NotFound("A part of the stream's history was removed after the decision.")
        return fold

    async def _read_base(self, fold: Fold[S]) -> Snapshot | None:
        """Return the snapshot that a fold starts from, if it still exists."""
        if fold.snapshot is None:
            return None
        try:
            return await result_of(self._store.read_snapshot(fold.source, self._stream, fold.base))
        except e.SnapshotNotFound:
            return None

    async def _find_successor(self, fold: Fold[S]) -> Snapshot | None:
        """Return the snapshot of a concurrent command that has displaced a fold's own."""
        query = Snapshots(None, self._stream, fold.source)
        snapshots = await result_of(self._store._ask(query))
        return next((snapshot for snapshot in snapshots if snapshot.version > fold.base), None)

    async def _is_deleted(self, fold: Fold[S], loaded_version: int) -> bool:
        """True if the stream may have been deleted since the load. The fold has no stored base."""
        if not fold.has_old_events:
            return False
        info = await result_of(self._store.stream_info(self._stream))
        if info.first_version <= loaded_version:
            return False
        if fold.snapshot is not None:  # a deletion drops snapshots, and retention does not
            return True
        config = (await result_of(self._store.info())).config
        max_count = config.max_count if info.max_count is None else info.max_count
        return max_count is None or info.count < max_count  # otherwise retention hid the events


def _is_first_report(decider_name: str, problem: str) -> bool:
    """Each later command meets the same problem, and a program may create a decider per call."""
    is_first = (decider_name, problem) not in _reported
    _reported.add((decider_name, problem))
    return is_first
