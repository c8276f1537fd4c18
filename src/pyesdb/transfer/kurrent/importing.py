"""`import_kurrentdb`: events of a running KurrentDB into a store.

Invariants:
- Each event is appended with its revision as `first_version`, so it cannot be stored twice.
- The tracked position is that of a whole commit, up to which the store has all events, deletions
  and metadata. It may be one batch before the stored events; the next run skips those.
"""

from collections.abc import Callable, Collection
from contextlib import closing
from typing import Any

import pyesdb
from pyesdb.model.kurrent_events import new_event
from pyesdb.transfer import engine
from pyesdb.transfer.errors import SourceConflict, SourceUnavailable
from pyesdb.transfer.kurrent import positions
from pyesdb.transfer.kurrent.groups import import_group
from pyesdb.transfer.kurrent.source import KurrentSource, SourceStream
from pyesdb.transfer.kurrent.streams import PLACEHOLDER, TargetStreams, changed
from pyesdb.transfer.results import ImportedGroup, ImportResult
from pyesdb.transfer.supply import Arrival

_KNOWN_MAX = 262_144
"""Streams whose states are kept in memory."""


def import_kurrentdb(
    store: pyesdb.Store,
    address: str,
    *,
    source_id: str | None = None,
    skip_streams: Collection[str] = (),
    batch: int = engine.BATCH,
    on_progress: Callable[[int, int], None] | None = None,
) -> ImportResult:
    """Store the events of a running KurrentDB in order, each once. Repeat it until you switch.

    `address` is a connection string of KurrentDB. Ids, types, data, metadata, times and revisions
    are kept. System events and hidden events are left out, and so are the streams in
    `skip_streams`. Each run also copies deletions, tombstones and the metadata of streams.
    `source_id` is the name under which the store tracks its progress, by default "kurrentdb".
    `on_progress(position, head)` counts positions of the source. Needs the extra `kurrent-import`.

    Raises SourceUnavailable, Unauthenticated, AccessDenied, SourceConflict (the store has imported
    another database), TargetChanged, TrackingConflict (another import is running), and
    LimitExceeded, InvalidEvent or InvalidStreamName for an event that the store refuses. After
    each of them, a repeated call continues.
    """
    if type(batch) is not int or batch < 1:
        raise pyesdb.RequestError(f"batch must be an int of at least 1, not {batch!r:.40}")
    if isinstance(skip_streams, str):
        raise pyesdb.RequestError("skip_streams must be a collection of names, not one name")
    name = positions.SOURCE if source_id is None else source_id
    with closing(KurrentSource(address)) as source:
        return _Import(store, source, name, frozenset(skip_streams), batch).run(on_progress)


class _Import:
    """One run."""

    def __init__(
        self,
        store: pyesdb.Store,
        source: KurrentSource,
        name: str,
        skipped: frozenset[str],
        batch: int,
    ) -> None:
        self._store, self._source, self._name, self._skipped_streams = store, source, name, skipped
        self._limits = store.info().config
        self._events_max = min(batch, self._limits.max_append_events)
        self._target = TargetStreams(store, name, self._limits.max_append_events)
        positions.head_of(store)  # brings a node of a cluster up to date
        self._recorded = self._settled = store.tracked(name)
        self._batch = self._new_batch()
        self._states: dict[str, SourceStream] = {}
        self._following: dict[str, int] = {}
        """The next revision of the streams that this run has appended to."""
        self._unsettled: dict[str, tuple[int, int] | None] = {}
        """Streams whose state must be copied, with revision and position of a hidden last event."""
        self._events = self._skipped = self._hidden = 0
        self._with_acl: set[str] = set()

    def _new_batch(self) -> engine.ImportBatch:
        bytes_max = min(engine.BATCH_BYTES, self._limits.max_append_bytes)
        return engine.ImportBatch(self._events_max, bytes_max, keep_versions=True)

    def run(self, on_progress: Callable[[int, int], None] | None) -> ImportResult:
        head = self._source.head()
        self._check_source(head)
        whole = position = self._recorded
        for count, event in enumerate(self._source.events(self._recorded, head), 1):
            if event.commit_position != position:
                whole, position = position, event.commit_position
            self._take(event)
            if count % self._events_max == 0:
                self._settle(whole)
                if on_progress is not None:
                    on_progress(event.commit_position, head)
        self._store_batch()
        if not self._source.logs_metadata():
            for event, _ in positions.imported(self._store, self._name):
                self._unsettle(event.stream)
        self._settle(head)
        self._store_batch()
        if on_progress is not None:
            on_progress(head, head)
        groups, warnings = self._import_groups()
        if self._with_acl:
            warnings.append(
                "$acl was not copied, because tokens have rights on whole stores. Streams that "
                f"have one: {len(self._with_acl):,}, such as {min(self._with_acl)!r}."
            )
        counts = self._events, self._skipped, 0, head, self._hidden
        return ImportResult(self._name, *counts, groups, tuple(warnings))

    def _check_source(self, head: int) -> None:
        """The source must have the last imported event at its position, or a reason to lack it."""
        is_same = head >= (self._recorded or 0)
        found = positions.imported(self._store, self._name, backwards=True)
        last = next((pair for pair in found if pair[0].type != PLACEHOLDER), None)
        if is_same and last is not None:
            event, old = last
            there = self._source.event_at(old) if old <= head else None
            if there is None or (there.id, there.commit_position) != (event.id, old):
                is_same = old <= head and self._explains(event, old, there)
        if not is_same:
            raise SourceConflict(
                f"Store {self._store.id!r} has imported another database under the source name "
                f"{self._name!r}, or KurrentDB at {self._source.hosts} has lost events since. "
                "Nothing was stored. Check the address.",
                source=self._name,
                position=self._recorded or 0,
            )

    def _explains(self, event: pyesdb.RecordedEvent, old: int, there: Any) -> bool:
        """True if the event was scavenged, or is part of a transaction with one position."""
        state = self._source.stream(event.stream)
        if state.hides(event.version):
            return state.state != "missing" or bool(self._source.metadata(event.stream))
        if there is not None and there.commit_position == old and there.prepare_position == old:
            return False
        same = self._source.event_of(event.stream, event.version)
        return same is not None and same.id == event.id and same.prepare_position < old

    def _take(self, event: Any) -> None:
        stream = event.stream_name
        if stream.startswith("$$") or event.type == "$streamDeleted":
            self._unsettle(stream.removeprefix("$$"))
        elif not (stream.startswith("$") or stream in self._skipped_streams):
            if stream not in self._states:
                self._states[stream] = self._source.stream(stream)
            state = self._states[stream]
            if not state.hides(event.stream_position):
                self._add(event, state)
                return
            self._hidden += 1
            if state.first is None:
                self._unsettled[stream] = event.stream_position, event.commit_position

    def _unsettle(self, stream: str) -> None:
        if not (stream.startswith("$") or stream in self._skipped_streams):
            self._unsettled.setdefault(stream, None)

    def _add(self, event: Any, state: SourceStream) -> None:
        stream, revision = event.stream_name, event.stream_position
        arrival = self._convert(event)
        if self._following.get(stream) != revision and not self._prepare(event, state):
            self._skipped += 1
            return
        if not self._batch.fits(arrival):
            self._store_batch()
        self._batch.add(arrival)
        self._following[stream] = revision + 1
        if self._unsettled.get(stream) is not None:
            self._unsettled[stream] = None

    def _convert(self, event: Any) -> Arrival:
        """Convert an event. If the store would refuse it, store the events before it and raise."""
        stream, revision, old = event.stream_name, event.stream_position, event.commit_position
        tag, limit = positions.tag_of(self._name, old), self._limits.max_event_bytes
        try:
            new = new_event(
                event.id,
                event.type,
                event.data,
                event.metadata,
                is_json=event.content_type == "application/json",
                time=event.recorded_at,
                tags=(tag,),
            )
            size = pyesdb.Append(stream, new, first_version=revision).part(None, None).size
            if size > limit:
                text = f"it has {size:,} bytes, but max_event_bytes is {limit:,}"
                raise pyesdb.LimitExceeded(text, setting="max_event_bytes", limit=limit, value=size)
        except pyesdb.RequestError as error:
            self._store_batch()
            text = (
                f"Cannot import event {revision} of stream {stream!r:.120}: {error}. The events "
                "before it are stored. Truncate or delete the stream in KurrentDB, or skip it, and "
                "repeat the import."
            )
            error.args = (text,)
            raise
        return Arrival(old, stream, new, size, revision)

    def _prepare(self, event: Any, state: SourceStream) -> bool:
        """Make the target's stream ready for an event. Return False if it has the event."""
        stream, revision, old = event.stream_name, event.stream_position, event.commit_position
        if stream in self._following:
            self._store_batch()
        info = self._target.info(stream)
        following = 0 if info is None else info.version + 1
        if revision < following:
            if any(one.id == event.id for one in positions.events_at(self._store, self._name, old)):
                return False
            self._store_batch()
            raise changed(stream)
        if revision > following and revision != state.first:  # it may have been truncated since
            state = self._states[stream] = self._source.stream(stream)
            if not state.hides(revision - 1):
                self._store_batch()
                raise SourceConflict(
                    f"Stream {stream!r} has events before revision {revision} that an earlier run "
                    "has left out, because they were hidden or skipped. The import stopped. Import "
                    "into a new store, or skip this stream.",
                    source=self._name,
                    position=old,
                )
        if info is not None and following and state.hides(revision - 1):
            self._store_batch()
            self._target.hide_before(stream, revision, old)
        else:
            self._target.check(info)
        return True

    def _store_batch(self) -> None:
        """Store the batch, and with it the position up to which everything was stored before."""
        batch, settled = self._batch, self._settled
        tracking = None if settled is None or settled == self._recorded else (self._name, settled)
        if not (batch.count or tracking):
            return
        self._batch = self._new_batch()
        try:
            appends = batch.appends() or [pyesdb.Append(None, [])]
            done = self._store.append_many(appends, tracking=tracking)
        except pyesdb.WrongExpectedVersion as error:
            self._target.check(self._target.info(error.stream))
            raise pyesdb.TrackingConflict(
                f"Another import of {self._name!r} is running. No event is stored twice. Repeat "
                "this import when the other one has ended.",
                source=self._name,
                position=settled or 0,
                recorded=self._store.tracked(self._name) or 0,
            ) from None
        if done.duplicate:
            self._skipped += batch.count
        else:
            self._events += batch.count
            self._recorded = settled

    def _settle(self, position: int | None) -> None:
        """Store the batch, and copy the states of the streams that have changed."""
        self._store_batch()
        for stream, hidden in self._unsettled.items():
            state = self._states[stream] = self._source.stream(stream)
            try:
                info = self._target.info(stream)
            except pyesdb.InvalidStreamName:  # it is refused only if it has a visible event
                continue
            is_known = info is not None and info.version >= 0
            keeps_revision = state.state == "active" or (state.state == "missing" and is_known)
            if hidden is not None and state.first is None and keeps_revision:
                self._target.hide_before(stream, hidden[0] + 1, hidden[1])
            metadata = {} if state.state == "tombstoned" else self._source.metadata(stream)
            if metadata.get("$acl"):
                self._with_acl.add(stream)
            self._target.follow(stream, state, metadata)
            self._following.pop(stream, None)
        self._unsettled.clear()
        self._settled = position
        if len(self._states) > _KNOWN_MAX:
            self._states.clear()
            self._following.clear()

    def _import_groups(self) -> tuple[tuple[ImportedGroup, ...], list[str]]:
        try:
            found = self._source.groups()
        except (SourceUnavailable, pyesdb.AccessDenied) as error:  # old releases cannot list them
            return (), [f"The persistent subscriptions could not be listed. {error}"]
        wanted = [one for one in found if one.event_source not in self._skipped_streams]
        return tuple(import_group(self._store, self._name, one) for one in wanted), []
