"""A dry run is the real import, on a stand-in that reads the target but keeps writes to itself."""

from base64 import b64encode
from collections.abc import Sequence
from datetime import UTC
from itertools import islice
from typing import Any, NamedTuple, cast

import pyesdb
from pyesdb.transfer.dry_limits import DryLimits
from pyesdb.transfer.export_format import EVENTS, get_raw_metadata, is_json
from pyesdb.transfer.results import PreviewedEvent

PREVIEW_EVENTS = 5
_READS = frozenset({"id", "info", "read", "read_all", "stream_info", "subscriptions"})
"""Only these attributes reach the real store, so a new kind of write fails instead of storing."""


class _Outcome(NamedTuple):
    duplicate: bool
    position: int | None = None


class DryStore:
    """The part of `Store` that an import uses. For a new store, `store` is any empty one."""

    def __init__(self, store: pyesdb.Store, store_id: str | None = None) -> None:
        self._store = store
        self._store_id = store_id or store.id
        self._limits = DryLimits(store, self._store_id)
        self._tracked: dict[str, int] = {}
        self._has_written = False
        self._is_empty = not store.read_all(backwards=True, limit=1).head
        self.first_events: list[PreviewedEvent] = []

    def as_store(self) -> pyesdb.Store:
        """Return this object for the functions that expect a store."""
        return cast("pyesdb.Store", self)

    def __getattr__(self, name: str) -> Any:
        if name not in _READS:
            raise AttributeError(name)
        return getattr(self._store, name)

    def tracked(self, source: str) -> int | None:
        """Return the position that the store would have recorded."""
        return self._tracked.get(source) or self._store.tracked(source)

    def append(self, _stream: None, _events: object, *, tracking: tuple[str, int]) -> None:
        """Remember a tracked position."""
        source, position = tracking
        self._tracked[source] = position

    def append_many(
        self, appends: Sequence[pyesdb.Append], *, tracking: tuple[str, int], **_: object
    ) -> _Outcome:
        """Remember a batch's position and its first events."""
        if not (self._is_empty or self._has_written) and self._is_duplicate(appends):
            return _Outcome(duplicate=True)
        if not self._has_written and self._store.info().status == "frozen":
            raise pyesdb.StoreFrozen(
                f"Store {self._store_id!r} is frozen, so the import would store nothing."
            )
        self._limits.add(appends)
        self._has_written = True
        self.append(None, [], tracking=tracking)
        events = (self._preview(part, event) for part in appends for event in part.events)
        self.first_events += islice(events, PREVIEW_EVENTS - len(self.first_events))
        return _Outcome(duplicate=False)

    def _is_duplicate(self, appends: Sequence[pyesdb.Append]) -> bool:
        """True if the events are already the last of their streams."""
        ids: dict[str, list[object]] = {}
        for part in appends:
            ids.setdefault(part.stream or EVENTS, []).extend(event.id for event in part.events)
        for stream, expected in ids.items():
            last = self._store.read(stream, backwards=True, limit=len(expected), missing_ok=True)
            if [event.id for event in last] != expected[::-1]:
                return False
        return True

    def _preview(self, part: pyesdb.Append, event: pyesdb.NewEvent) -> PreviewedEvent:
        is_text = is_json(event.content_type) or event.content_type.startswith("text/")
        data = event.data if is_text else b64encode(event.data)
        return PreviewedEvent(
            store_id=self._store_id,
            stream=part.stream or EVENTS,
            type=event.type,
            id=event.id,
            time=event.time,
            created=part.created and part.created.astimezone(UTC),
            content_type=event.content_type,
            tags=event.tags,
            metadata=get_raw_metadata(event).decode() or "{}",
            data=data.decode(errors="replace"),
        )
