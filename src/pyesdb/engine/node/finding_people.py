"""Plans the erasure of a person: finds their events, and refuses an erasure that leaves data.

This module only reads. SQLite searches the events of the declared types for the text of the id, so
Python decodes few events of other people.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial

from pyesdb.engine.node.redaction import (
    RedactionPlan,
    collect_scalars,
    has_word,
    to_searchable,
)
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.poll import events_at
from pyesdb.engine.store.reading.progress import head
from pyesdb.engine.store.reading.read import AllRead
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model import people
from pyesdb.model.calls import queries as q
from pyesdb.model.calls.administration import ErasePerson, Redaction
from pyesdb.model.calls.outcomes import Refused, error_of
from pyesdb.model.error_text import named
from pyesdb.model.errors import RequestError
from pyesdb.model.events import RecordedEvent
from pyesdb.model.formats.encoding import payload_value
from pyesdb.model.redaction import DATA, PersonalFields
from pyesdb.model.selectors import any_stream

_SPAN = 20_000
"""One query searches this many positions."""
_EVENTS = 64
"""At most this many events are loaded at once, because each may be a megabyte."""


class ErasurePlan:
    """The changes that erase a person from the events past a position."""

    def __init__(self, runtime: StoreRuntime, job: ErasePerson, after: int = 0) -> None:
        self._runtime = runtime
        self._job = job
        self._after = after
        self.end = runtime.ask(head)
        self.streams = dict.fromkeys(job.streams, 0)
        """The number of events in each of the person's streams."""
        self.redactions: list[RedactionPlan] = []

    def search(self, on_position: Callable[[int], None]) -> None:
        """Complete the plan. Raises RequestError, SnapshotConflict or LimitExceeded."""
        job = self._job
        if job.streams:
            query = q.ReadAll(select=any_stream(job.streams), after=self._after)
            read = AllRead(self._runtime, query)
            self._count(read.begin())
            while not read.is_done:
                self._count(read.next_piece())
        groups = defaultdict[tuple[int, ...], list[int]](list)
        for event in self._read_candidates(on_position):
            if event.stream not in self.streams and (fields := self._find_fields(event)):
                groups[tuple(map(job.fields.index, fields))].append(event.position)
        for indexes, positions in groups.items():
            self._plan_redaction([job.fields[index] for index in indexes], positions)
        values = set[str]().union(*(plan.old_values for plan in self.redactions))
        if any(has_word(job.reason.casefold(), value) for value in values):
            raise RequestError(
                "The reason contains a personal value, and the audit would keep it. Nothing was "
                "changed. Name a ticket instead."
            )
        if values and not job.keep_snapshots:
            self._runtime.ask(partial(self._check_snapshots, values))

    def _count(self, events: list[RecordedEvent]) -> None:
        for event in events:
            self.streams[event.stream] += 1

    def _read_candidates(self, on_position: Callable[[int], None]) -> Iterator[RecordedEvent]:
        """Yield the events that may have the id."""
        types = {entry.type for entry in self._job.fields}
        for after in range(self._after, self.end, _SPAN) if types else ():
            on_position(after)
            for type_ in sorted(types):
                rows = self._runtime.ask(partial(_list_positions, type_, after, self._job.person))
                for start in range(0, len(rows), _EVENTS):
                    positions = rows[start : start + _EVENTS]
                    read = partial(events_at, source=self._runtime, positions=positions)
                    yield from self._runtime.ask(read)

    def _find_fields(self, event: RecordedEvent) -> list[PersonalFields]:
        """Return the person's fields in an event. Refuse an event whose id may have moved."""
        job = self._job
        document = people.decode(event.data)
        declared = people.select_version(job.fields, event)
        if fields := people.select_person(declared, document, job.person):
            return fields
        lacks_path = any(
            entry.replacements
            and entry.person not in entry.optional
            and payload_value(document, entry.person) is None
            for entry in declared
        )
        if job.missing_ok or document is None or (declared and not lacks_path):
            return []
        if job.person.casefold() in collect_scalars(event.data):
            raise RequestError(
                f"The event {event.type!r} at position {event.position:,} has the person's id, but "
                "not at a path that is declared for its version. Nothing was changed. Declare that "
                "version's paths, or skip such events with "
                + named("allow_missing", "missing_ok")
                + "."
            )
        return []

    def _plan_redaction(self, fields: list[PersonalFields], positions: list[int]) -> None:
        job = self._job
        redaction = Redaction(
            tuple(positions),
            people.merge_replacements(fields),
            job.reason,
            keep_snapshots=job.keep_snapshots,
            dry_run=job.dry_run,
            missing_ok=job.missing_ok,
            elsewhere_ok=job.elsewhere_ok,
        )
        optional = [f"{DATA}.{path}" for entry in fields for path in entry.optional]
        limit = self._runtime.config.max_event_bytes
        plan = RedactionPlan(self._runtime, redaction, limit, optional, job.person)
        plan.search(lambda _: None)
        plan.check_complete()
        self.redactions.append(plan)

    def _check_snapshots(self, values: set[str], reader: Reader) -> None:
        """A snapshot can have a value whose event is gone, so no redaction would examine it."""
        with reader.scan("only_states") as rows:
            for stream, source, version, data in rows:
                text = "" if stream in self.streams else to_searchable(data)
                if any(has_word(text, value) for value in values):
                    fields = {"stream": stream, "source": source, "version": version, "only": True}
                    raise error_of(Refused("snapshot_conflict", fields))


def _list_positions(type_: str, after: int, person: str, reader: Reader) -> list[int]:
    rows = reader.all("positions_with_text", type_, after, after + _SPAN, *_to_patterns(person))
    return [position for (position,) in rows]


def _to_patterns(person: str) -> tuple[str, str]:
    """Return two patterns that match all JSON with an id. The first one is fast in SQLite."""
    if re.fullmatch("-?[0-9.]+", person):  # a number, with or without quotes
        return f"*{person}[^0-9]*", f"*[^0-9A-Za-z]{person}[^0-9]*"
    unescaped = max(re.findall("[0-9A-Za-z_.:@-]+", person), key=len, default="")
    if unescaped == person:
        return f'*{person}"*', f'*"{person}"*'
    return f"*{unescaped}*", "*"  # an encoder may have escaped any other character
