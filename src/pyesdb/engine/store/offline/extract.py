"""Copies selected events of a store into a new file, by applying them to the machine.

Each entry in the new file gets the `created` timestamp of its events. So ids, order, `created` and
`time` stay the same, while versions and positions are renumbered.

Invariants:
- An event that its stream hides (deleted, truncated, expired) is not in the copy.
- A stream that is selected by name has the state and the tombstone that it has in the source.
- The order of events does not change.
- An effect id is in the copy if one of its events is.
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path

from msgspec.structs import astuple, replace

from pyesdb.engine.machine import Tx
from pyesdb.engine.machine.effects import keep_effect
from pyesdb.engine.machine.state import ACTIVE, EFFECTS_SINCE, TOMBSTONED
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.backup import OnProgress
from pyesdb.engine.sqlite.cipher import Keys
from pyesdb.engine.sqlite.forking import in_sqlite
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.answers import find_beginning
from pyesdb.engine.store.reading.progress import head
from pyesdb.engine.store.reading.read import AllRead, OneConnection
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.model.calls import queries as q
from pyesdb.model.calls.outcomes import Appended, Refused, decode_outcome, encode_outcome, error_of
from pyesdb.model.commands import (
    Command,
    DeleteStream,
    Entry,
    SetStreamMetadata,
    append_events,
    stream_append,
    with_digest,
)
from pyesdb.model.error_text import advice, named
from pyesdb.model.errors import Internal, RequestError
from pyesdb.model.events import Record, RecordedEvent
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.limits import EXPIRES_US
from pyesdb.model.raw_ids import is_lasting_id
from pyesdb.model.selectors import Selector, select
from pyesdb.model.versions import ANY

_APPEND_EVENTS = 1000
_APPEND_BYTES = 1 << 20
_BATCH_ENTRIES = 2000
_BATCH_BYTES = 4 << 20
_EXPORT = "Use `pyesdb export` with this selection, and `pyesdb import --create --keep-versions`."


def copy_selected(
    source: OneConnection,
    selector: Selector,
    until: int | None,
    target: Path,
    keys: Keys | None = None,
    on_progress: OnProgress | None = None,
) -> None:
    """Write the visible events that match the selector, up to a position, into a new file.

    Retention and custom metadata of the events' streams are copied. Snapshots, subscriptions and
    tracked positions are not, because they refer to the source's versions and positions.
    Raises RequestError if a stream that is selected as a whole would get another state.
    """
    tombstones = _check_streams(source, selector)
    with closing(_CopyBuilder(target, keys)) as builder:
        read = AllRead(source, q.ReadAll(select=selector, until=until, system=True))
        first_versions: dict[str, int] = {}
        end = head(source.reader) if until is None else min(until, head(source.reader))
        page = read.open()
        while page:
            new_streams = list({event.stream for event in page} - first_versions.keys())
            first_versions.update(source.reader.find("first_visible", new_streams))
            builder.add([event for event in page if event.version >= first_versions[event.stream]])
            if on_progress is not None:
                on_progress(page[-1].position, end)
            page = read.next_page()
        if on_progress is not None:
            on_progress(end, end)
        builder.copy_stream_metadata(source.reader)
        for name, created in tombstones.items():
            builder.add_tombstone(name, created)
        builder.commit()
    _replace_commands(source.reader, builder.positions, target, keys)


def _check_streams(source: OneConnection, selector: Selector) -> dict[str, int]:
    """Check the streams that are selected as a whole. Return the tombstoned ones with `created`."""
    reader = source.reader
    tombstones: dict[str, int] = {}
    for name, state, first, created in reader.all("streams_with_hidden_past"):
        is_named = any(clause.matches_stream(name) for clause in selector.clauses)
        if not (is_named or (state == ACTIVE and _moves_state(source, selector, name, first))):
            continue
        if state == TOMBSTONED:
            tombstones[name] = created
        elif state == ACTIVE and first > find_beginning(reader, name, first):
            raise RequestError(
                f"Stream {name!r} hides its events before version {first}. With new versions, it "
                "would look complete without them. No store was created. "
                + named("has_remedy", _EXPORT)
                + advice(" Or call copy_events(select=..., keep_versions=True).", "copy_events")
            )
    return tombstones


def _moves_state(source: OneConnection, selector: Selector, name: str, first: int) -> bool:
    """Whether a snapshot covers a stream's hidden events, and all its events are selected."""
    if not source.reader.all("snapshots_since", name, first - 1):
        return False
    stream = select.stream(name)
    return 0 < _count(source, selector & stream) == _count(source, stream)


def _count(source: OneConnection, selector: Selector) -> int:
    read = AllRead(source, q.ReadAll(select=selector))
    return len(read.open()) + sum(map(len, iter(read.next_page, [])))


def _replace_commands(
    source: Reader, positions: Sequence[int], path: Path, keys: Keys | None
) -> None:
    """Replace the records of the commands that built the copy by the effects of its events."""
    with files.edit_staging(path, keys) as connection:
        tx = Tx(connection)
        tx.index_recent()
        tx.run("forget_commands")
        if tx.meta["machine"] < EFFECTS_SINCE:
            return
        for id_, encoded in source.all("outcomes_and_effects"):
            outcome = decode_outcome(encoded)
            if is_lasting_id(id_) and isinstance(outcome, Appended):
                parts = [_renumber(tx, positions, n, last) for _, n, _, last in outcome.results]
                keep_effect(tx, id_, encode_outcome(Appended(tuple(parts), outcome.many)))


def _renumber(tx: Tx, positions: Sequence[int], count: int, last: int) -> tuple[int, int, int, int]:
    """Return the result that a part of an append has in the copy."""
    position = bisect_right(positions, last)
    copied = position - bisect_right(positions, last - count)
    if not copied:
        return -1, 0, -1, -1
    [(stream_id, version, _)] = tx.all("cut_event_at", position)
    return stream_id, copied, version, position


class _CopyBuilder:
    """Builds the new file: groups events into appends, entries and transactions."""

    def __init__(self, path: Path, keys: Keys | None) -> None:
        self._applier = Applier(path, "os", keys=keys)
        with in_sqlite():
            self._seq: int = self._applier.begin()[0]
            self._applier.rollback()
        self._time: int = 0
        self._entries: list[Entry] = []
        self._size = 0
        self._records: list[Record] = []
        self._pending_bytes = 0
        self._stream: str = ""
        self._last_versions: dict[str, int] = {}
        self.positions = array("q")
        """The source's position of each copied event."""

    def add(self, events: Iterable[RecordedEvent]) -> None:
        for event in events:
            created = event._created  # pyright: ignore[reportPrivateUsage]
            is_full = len(self._records) >= _APPEND_EVENTS or self._pending_bytes >= _APPEND_BYTES
            if event.stream != self._stream or created != self._time or is_full:
                self._end_append()
                self._stream, self._time = event.stream, created
            self._records.append(_to_record(event))
            self.positions.append(event.position)
            self._pending_bytes += len(event.data)

    def _end_append(self) -> None:
        if not self._records:
            return
        last = self._last_versions.get(self._stream, -1)
        self._last_versions[self._stream] = last + len(self._records)
        part = stream_append(self._stream, last, self._records)
        self._propose(append_events(uuid7_bytes(), [part]), part.size)
        self._records, self._pending_bytes = [], 0

    def _propose(self, command: Command, size: int) -> None:
        self._seq += 1
        stamped = replace(command, expires=self._time + EXPIRES_US)
        self._entries.append(Entry(self._seq, self._time, [stamped]))
        self._size += size
        if len(self._entries) >= _BATCH_ENTRIES or self._size >= _BATCH_BYTES:
            self._commit_entries()

    def _commit_entries(self) -> None:
        outcomes = self._applier.deliver_together(self._entries) if self._entries else []
        self._entries, self._size = [], 0
        for outcome in outcomes:
            if isinstance(outcome, Refused):
                raise Internal(f"An event could not be copied: {error_of(outcome)}")

    def copy_stream_metadata(self, reader: Reader) -> None:
        """Copy the retention and the custom metadata of the streams."""
        self._end_append()
        for name, max_age, max_count, custom in reader.all("described_streams"):
            if name in self._last_versions:
                changes = {"max_age": max_age, "max_count": max_count, "custom": custom}
                self._propose(with_digest(SetStreamMetadata, uuid7_bytes(), name, changes), 200)

    def add_tombstone(self, stream: str, created: int) -> None:
        self._end_append()
        self._time = max(self._time, created)  # a copy without events has no time so far
        self._propose(with_digest(DeleteStream, uuid7_bytes(), stream, ANY, True, True), 200)  # noqa: FBT003

    def commit(self) -> None:
        self._end_append()
        self._commit_entries()

    def close(self) -> None:
        self._applier.close()


def _to_record(event: RecordedEvent) -> Record:
    _, _, _, _, kind, data, content_type, id_, _, time, metadata, _ = astuple(event)
    return kind, id_, time, content_type, data, metadata, event.tags
