"""The checked batches of a transfer. They wait in a temporary file until all of them have passed.

A dry run makes the plan and ends there, so it makes the same checks and calls as its import.
"""

from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC
from itertools import islice
from typing import IO

import msgspec

import pyesdb
from pyesdb.model.calls.queries import allow_stale_reads
from pyesdb.transfer.batches import BatchPart, SavedBatch
from pyesdb.transfer.engine import Transfer
from pyesdb.transfer.export_format import EVENTS, Record, get_raw_metadata, is_json, to_event
from pyesdb.transfer.limits import Limits
from pyesdb.transfer.results import ImportResult, PreviewedEvent

PREVIEW_EVENTS = 5


class Plan:
    """Reads a transfer's whole source, and raises whatever the transfer would raise halfway.

    Several plans may share a spool, if all are made before one runs. `store_id` is the target's id,
    because an empty store may stand in for a new one.
    """

    def __init__(self, transfer: Transfer, spool: IO[bytes], store_id: str) -> None:
        self.transfer = transfer
        self.events = 0
        self._store_id = store_id
        self._duplicates = 0
        self._position = transfer.recorded
        self._first_events: list[PreviewedEvent] = []
        self._batches: list[SavedBatch] = []
        limits = Limits(transfer.targets, transfer.info, store_id)
        try:
            self._add_batches(spool, limits)
            limits.add_streams(transfer.streams.check_rest())
        except pyesdb.RequestError, pyesdb.WrongExpectedVersion:
            transfer.check_cursor()  # the other run's events may be the reason
            raise

    def _add_batches(self, spool: IO[bytes], limits: Limits) -> None:
        transfer = self.transfer
        for batch in transfer.read_batches():
            parts = batch.parts()
            saved = SavedBatch(spool, parts, batch.count, batch.position)
            self._batches.append(saved)
            if not self.events and self._is_duplicate(parts):
                self._duplicates += batch.count
            else:
                limits.add(parts, batch.count, saved.size)
                transfer.streams.check(batch.events)
                self._add_previews(parts)
                self.events += batch.count
                self._position = batch.position

    def predict(self) -> ImportResult:
        """Return the result of a dry run."""
        result = self.transfer.to_result(self.events, self._duplicates, self._position)
        return msgspec.structs.replace(result, dry_run=True, first_events=tuple(self._first_events))

    def run(self, on_progress: Callable[[int, int], None]) -> ImportResult:
        """Store the batches. `on_progress` gets the number of stored ones, and their total."""
        return self.transfer.write(self._report(on_progress))

    def get_position(self, batches: int) -> int:
        """Return the source's position after so many batches."""
        return self._batches[batches - 1].position

    def _report(self, on_progress: Callable[[int, int], None]) -> Iterator[SavedBatch]:
        for done, batch in enumerate(self._batches):
            if done:
                on_progress(done, len(self._batches))
            yield batch

    @allow_stale_reads()
    def _is_duplicate(self, parts: Sequence[BatchPart]) -> bool:
        """True if the events are already the last of their streams."""
        if self.transfer.was_empty:
            return False
        ids: dict[str, list[bytes]] = {}
        for part in parts:
            ids.setdefault(part.stream or EVENTS, []).extend(record[1] for record in part.records)
        store = self.transfer.store
        for stream, expected in ids.items():
            last = store.read(stream, backwards=True, limit=len(expected), missing_ok=True)
            if [event.id.bytes for event in last] != expected[::-1]:
                return False
        return True

    def _add_previews(self, parts: Sequence[BatchPart]) -> None:
        events = (self._preview(part, record) for part in parts for record in part.records)
        self._first_events += islice(events, PREVIEW_EVENTS - len(self._first_events))

    def _preview(self, part: BatchPart, record: Record) -> PreviewedEvent:
        event = to_event(record)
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
