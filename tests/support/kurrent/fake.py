"""A fake of the import's connection, with what KurrentDB has and a server of PyESDB has not.

It follows KurrentDB's documentation. Positions are byte offsets. Metadata is an event in
`$$STREAM`, a deletion is the metadata `$tb`, and a tombstone is the event `$streamDeleted`. `$all`
has links and other system events, and has hidden events until a scavenge.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any
from uuid import uuid4

from tests.support.kurrent.server import official

LAST = 2**63 - 1
JSON = "application/json"


class FakeKurrent:
    """The database and its client in one. `before_call` runs at the start of each read."""

    def __init__(self) -> None:
        self._errors = official().exceptions
        self.log: list[Any] = []
        self.groups: list[Any] = []
        self.stream_reads = 0
        self.before_call: Callable[[], None] = lambda: None
        self._streams: dict[str, list[Any]] = {}
        self._metadata: dict[str, dict[str, Any]] = {}
        self._offset, self._offsets = 0, set[int]()
        self._write("$$$scavenges", "$metadata", b'{"$maxAge":2592000}')
        self._write("$user-admin", "$UserCreated", b"{}")

    def _write(self, stream: str, type: str, data: bytes, **more: Any) -> Any:
        events = self._streams.setdefault(stream, [])
        fields = {
            "metadata": b"",
            "content_type": JSON,
            "stream_position": events[-1].stream_position + 1 if events else 0,
            "recorded_at": datetime(2020, 1, 1, tzinfo=UTC) + timedelta(seconds=self._offset / 8),
            "commit_position": self._offset,
            "prepare_position": self._offset,
        }
        event = official().RecordedEvent(
            type=type, data=data, id=uuid4(), stream_name=stream, **fields | more
        )
        self._offsets.add(self._offset)
        self._offset += 120 + len(stream) + len(data)
        events.append(event)
        self.log.append(event)
        return event

    def append(self, stream: str, count: int = 1, type: str = "E", **more: Any) -> Any:
        """Append events, each followed by its link in `$et-TYPE`. Returns the last one."""
        is_deleted, event = self.metadata(stream).get("$tb") == LAST, None
        data = more.pop("data", b'{"n": 1.0}')
        for _ in range(count):
            event = self._write(stream, type, data, **more)
            self._write(f"$et-{type}", "$>", f"{event.stream_position}@{stream}".encode())
            if is_deleted:
                self.set_metadata(stream, {**self.metadata(stream), "$tb": event.stream_position})
                is_deleted = False
        return event

    def transaction(self, stream: str, count: int) -> None:
        """Append events with one commit position, as the transactions of old clients did."""
        prepared = [self._write(stream, "E", b"{}") for _ in range(count)]
        committed = [replace(event, commit_position=self._offset) for event in prepared]
        self.log[-count:] = self._streams[stream][-count:] = committed
        self._offsets.add(self._offset)
        self._offset += 50

    def set_metadata(self, stream: str, document: dict[str, Any]) -> None:
        self._write(f"$${stream}", "$metadata", json.dumps(document).encode())
        self._metadata[stream] = document

    def set_ignored_metadata(self, stream: str, document: dict[str, Any], **more: Any) -> None:
        self._write(f"$${stream}", "$metadata", json.dumps(document).encode(), **more)
        self._metadata[stream] = {}

    def metadata(self, stream: str) -> dict[str, Any]:
        return self._metadata.get(stream, {})

    def remove(self, stream: str, *revisions: int) -> None:
        """Remove events, as a scavenge of some chunks did under a limit that is lifted now."""
        ids = {e.id for e in self._streams[stream] if e.stream_position in revisions}
        self._streams[stream] = [e for e in self._streams[stream] if e.id not in ids]
        self.log = [e for e in self.log if e.id not in ids]

    def delete(self, stream: str) -> None:
        self.set_metadata(stream, {**self.metadata(stream), "$tb": LAST})

    def tombstone(self, stream: str) -> None:
        self._write(stream, "$streamDeleted", b"", stream_position=LAST)

    def state(self, stream: str) -> str:
        events = self._streams.get(stream)
        if events and events[-1].stream_position == LAST:
            return "tombstoned"
        return "active" if events and self.metadata(stream).get("$tb") != LAST else "missing"

    def visible(self, stream: str) -> list[Any]:
        if self.state(stream) != "active":
            return []
        events, metadata = self._streams[stream], self.metadata(stream)
        first = events[-1].stream_position + 1 - metadata.get("$maxCount", LAST)
        return [one for one in events if one.stream_position >= max(first, metadata.get("$tb", 0))]

    def scavenge(self) -> None:
        """Remove the hidden events, except the last one of each stream."""
        for stream, events in self._streams.items():
            self._streams[stream] = self.visible(stream) or events[-1:]
        kept = {event.id for events in self._streams.values() for event in events}
        self.log = [event for event in self.log if event.id in kept]

    def read_all(
        self,
        *,
        timeout: float,
        commit_position: int | None = None,
        backwards: bool = False,
        limit: int | None = None,
    ) -> Any:
        def events() -> Iterator[Any]:
            self.before_call()
            if commit_position is not None and commit_position not in self._offsets:
                raise self._errors.InvalidCommitPositionError("InvalidPosition")
            start = (commit_position or 0,) * 2
            found = [e for e in self.log if (e.commit_position, e.prepare_position) >= start]
            yield from islice(reversed(found) if backwards else found, limit)

        return nullcontext(events())

    def read_event(self, stream: str, revision: int | None, *, timeout: float) -> Any:
        self.before_call()
        self.stream_reads += 1
        if self.state(stream) == "tombstoned":
            raise self._errors.StreamIsDeletedError(f"Event stream '{stream}' is deleted.")
        if self.state(stream) == "missing":
            raise self._errors.NotFoundError(f"Stream {stream!r} not found")
        events = [e for e in self.visible(stream) if e.stream_position >= (revision or 0)]
        if not events:
            return None
        event = events[-1 if revision is None else 0]
        is_in_transaction = event.commit_position != event.prepare_position
        return replace(event, prepare_position=None) if is_in_transaction else event

    def list_subscriptions(self, *, timeout: float) -> list[Any]:
        return self.groups

    def close(self) -> None:
        pass
