"""Compares the rows of a file with stored events, and finds a row's event by its id or content."""

from collections import deque
from collections.abc import Hashable, Iterable, Mapping
from typing import NamedTuple

import pyesdb
from pyesdb.model.formats.encoding import is_object
from pyesdb.transfer.cells import Row
from pyesdb.transfer.created import ADJUSTMENT_MAX
from pyesdb.transfer.csv_and_json import normalise_json
from pyesdb.transfer.export_format import EVENTS, get_raw_metadata
from pyesdb.transfer.sources import read_visible

_CURSORS_MAX = 65_536
_BEGIN_AGAIN = (
    "An import never changes a stored event. To begin again, import into a new store, or remove "
    "this one first (pyesdb store remove)."
)
OTHER_TIMES_WARNING = (
    "The events that were there already have other times than this import would give them in "
    f"`created` or `time`. {_BEGIN_AGAIN}"
)
OTHER_VALUES_WARNING = (
    "The events that were there already have other streams or values than this import would give "
    f"them. {_BEGIN_AGAIN}"
)


class FileEvent(NamedTuple):
    """A row with its number in the file."""

    position: int
    raw: bytes
    row: Row

    @property
    def stream(self) -> str:
        """The stored name of the row's stream."""
        return self.row.stream or EVENTS


class EventFinder:
    """Finds the events of rows, up to the position `head`. Each event matches at most one row.

    A later call continues after the last match in each stream, so rows must come in their order.
    """

    def __init__(self, store: pyesdb.Store, head: int) -> None:
        self._store = store
        self._head = head
        self._cursors: dict[str, int] = {}

    def find(self, searches: Iterable[tuple[FileEvent, int]]) -> dict[int, pyesdb.RecordedEvent]:
        """Return the events by the numbers of their rows. Each row has a position to search past.

        An event with a row's id is returned even if its content differs.
        """
        if len(self._cursors) > _CURSORS_MAX:
            self._cursors.clear()
        by_stream: dict[str, list[tuple[FileEvent, int]]] = {}
        for record, after in searches:
            if after < self._head:
                by_stream.setdefault(record.stream, []).append((record, after))
        events: dict[int, pyesdb.RecordedEvent] = {}
        for stream, part in by_stream.items():
            events |= self._search(stream, part)
        return events

    def _search(
        self, stream: str, searches: list[tuple[FileEvent, int]]
    ) -> dict[int, pyesdb.RecordedEvent]:
        waiting: dict[Hashable, deque[tuple[FileEvent, int]]] = {}
        for search in searches:
            for key in _list_row_keys(search[0].row):
                waiting.setdefault(key, deque()).append(search)
        start = max(self._cursors.get(stream, 0), min(after for _, after in searches))
        select = pyesdb.select.stream(stream)
        _, events = read_visible(self._store, after=start, before=self._head + 1, select=select)
        matches: dict[int, pyesdb.RecordedEvent] = {}
        for event in events:
            for key in _list_event_keys(event):
                candidates = waiting.get(key)
                while candidates and candidates[0][0].position in matches:
                    candidates.popleft()
                if candidates and candidates[0][1] < event.position:
                    matches[candidates[0][0].position] = event
                    self._cursors[stream] = event.position
                    break
            if len(matches) == len(searches):
                break
        return matches


def _list_row_keys(row: Row) -> list[Hashable]:
    event = row.event
    if row.own_id:
        return [event.id]
    return [event.id, (event.time, _to_content(event)), (event.time, event.type)]


def _list_event_keys(event: pyesdb.RecordedEvent) -> list[Hashable]:
    content = event.type if event.redacted else _to_content(event)
    return [event.id, (event.time, content), (None, content)]


def _to_content(event: pyesdb.NewEvent | pyesdb.RecordedEvent) -> Hashable:
    metadata = normalise_json(get_raw_metadata(event))
    return event.type, event.content_type, event.tags, normalise_json(event.data), metadata


def has_other_created(row: Row, event: pyesdb.RecordedEvent) -> bool:
    """True if the event was stored without keeping the row's `created`."""
    return row.recorded is not None and abs(event.created - row.recorded) > ADJUSTMENT_MAX


def is_same(row: Row, event: pyesdb.RecordedEvent) -> bool:
    """True if the stored event equals the event in the file."""
    expected = row.event
    has_same_content = (
        _strip_metadata(expected.metadata) == _strip_metadata(event.metadata)
        and (
            expected.data == event.data
            or normalise_json(expected.data) == normalise_json(event.data)
        )
    ) or bool(event.redacted)  # the file still has the values that were replaced
    # Releases up to 0.4.0 did not take the time from the file's `created`.
    was_undated = row.lacks_time and event.time == event.created
    return (
        (expected.type, expected.content_type, expected.tags)
        == (event.type, event.content_type, event.tags)
        and (expected.time in (None, event.time) or was_undated)
        and has_same_content
    )


def _strip_metadata(metadata: Mapping[str, object]) -> Mapping[str, object]:
    """Return the metadata without the CloudEvent attributes that version 0.1.0 did not record."""
    cloudevent = metadata.get("cloudevent")
    if not is_object(cloudevent):
        return metadata
    attributes = dict(cloudevent)
    for name in ("time", "datacontenttype", "data"):
        attributes.pop(name, None)
    return {**metadata, "cloudevent": attributes}
