"""Plans the erasure of a person: finds their events, and refuses an erasure that leaves data.

This module only reads. SQLite searches the events for the id and the addresses, so Python decodes
few events of other people.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from difflib import SequenceMatcher
from functools import cache, partial
from itertools import product

from pyesdb.engine.node.redaction import RedactionPlan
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
from pyesdb.model.errors import InvalidEvent, RequestError
from pyesdb.model.events import RecordedEvent, raw_metadata
from pyesdb.model.formats.encoding import payload_value
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.near_misses import ends_early
from pyesdb.model.redaction import DATA, PersonalFields, is_replaced, redact
from pyesdb.model.selectors import any_stream
from pyesdb.model.value_search import collect_scalars, find_long_values, has_word, to_searchable

_SPAN = 2_500
"""One query searches this many positions. A search that stops early wastes the rest of them."""
_EVENTS = 64
"""At most this many events are loaded at once, because each may be a megabyte."""
_SIMILARITY = 0.9
"""Two names are this similar if one has a typo. "OrderPaid" and "OrderPlaced" have 0.8."""
_ADDRESS = re.compile(r"(?<![\w.+-])[\w.+-]+@[\w-]+(?:\.[\w-]+)+")
_UNESCAPED = re.compile("[0-9A-Za-z_.:@-]+")
_PATTERN_MAX = 200
"""A pattern has only so many characters of a value, because SQLite limits its length."""
_Query = Callable[[int, Reader], list[int]]
"""Lists positions in the span past a position."""


class ErasurePlan:
    """The changes that erase a person from the events past a position."""

    def __init__(
        self,
        runtime: StoreRuntime,
        job: ErasePerson,
        on_position: Callable[[int], None],
        after: int = 0,
        until: int = POSITION_MAX,
    ) -> None:
        """`on_position` gets the progress of each search, and may raise an error to abort."""
        self._on_position = on_position
        self._runtime = runtime
        self._job = job
        self._after = after
        self.end = min(runtime.ask(head), until)
        self._own_positions: list[int] = []
        self.streams = dict.fromkeys(job.streams, 0)
        """The number of events in each of the person's streams."""
        self._plans: dict[tuple[int, ...], RedactionPlan] = {}
        """One redaction for each combination of declarations, by their indexes."""
        self._values: set[str] = set()
        """The person's declared values."""
        self._undeclared: dict[str, str] = {}
        """The other email addresses in the person's streams, each with its first event's type."""
        self._addresses: set[str] = set()
        """The declared and the undeclared addresses."""
        self._skipped: set[int] = set()
        """The positions of the events that may have a personal value in any place."""
        self._is_shared = cache(self._search_same_role)
        self._is_declared_for_others = cache(self._search_other_people)

    @property
    def redactions(self) -> list[RedactionPlan]:
        """The redactions of the person's events. On a repetition, they have no positions."""
        return list(self._plans.values())

    @property
    def positions(self) -> list[int]:
        """The positions of the events to remove and to redact."""
        redacted = [position for plan in self.redactions for position in plan.positions]
        return sorted([*self._own_positions, *redacted])

    def search(self) -> None:
        """Complete the plan. Raises RequestError, SnapshotConflict or LimitExceeded."""
        job = self._job
        if job.streams:
            query = q.ReadAll(select=any_stream(job.streams), after=self._after, until=self.end)
            read = AllRead(self._runtime, query)
            self._add_own(read.begin())
            while not read.is_done:
                self._add_own(read.next_piece())
        types = sorted({entry.type for entry in job.fields})
        queries = [partial(_list_positions, type_, _to_patterns(job.person)) for type_ in types]
        for event in self._read_candidates(queries, self._after):
            if event.stream in self.streams:
                continue
            if fields := people.select_person(job.fields, event, job.person):
                self._add_redacted(event, fields)
            elif not job.missing_ok:
                self._check_not_hidden_in(event)

    def check_complete(self) -> None:
        """Raise RequestError or SnapshotConflict if personal data would stay."""
        job = self._job
        for indexes, plan in self._plans.items():
            entry = job.fields[indexes[0]]
            version = f", version {entry.version}" if entry.version else ""
            plan.check_complete(f"Event type {entry.type!r}{version}: ")
        if any(has_word(job.reason.casefold(), value) for value in self._values):
            raise RequestError(
                "The reason contains a personal value, and the audit would keep it. Nothing was "
                "changed. Name a ticket instead."
            )
        if not job.missing_ok:
            self._runtime.ask(self._check_type_names)
        if self._values and not job.keep_snapshots:
            self._runtime.ask(self._check_snapshots)

    def check_other_places(self, skipped: Iterable[int] = ()) -> None:
        """Raise RequestError if a stream or a declaration was forgotten, as far as values show."""
        self._skipped = set(skipped)
        person = self._job.person
        declared = _find_addresses("\n".join(self._values))
        for address in declared:
            self._undeclared.pop(address, None)
        self._addresses = {*declared, *self._undeclared} - {person.casefold()}
        if not (self._addresses or self._values):
            return
        excused = self._check_addresses()
        # Other people's addresses, and values that are no addresses, count only beside the id.
        values = {address for address in excused if not self._is_shared(address)}
        if not declared & (self._addresses - excused):
            values |= self._values
        if values:
            for event in self._read_candidates([partial(_list_with_id, person, values)], 0):
                self._check_event(event)
        query = partial(_list_streams, self._addresses | self._values)
        for name, custom, position in self._runtime.ask(query):
            if name not in self.streams:
                text = "\n".join([to_searchable(custom), *_split_names([name])]).casefold()
                part = "its name or its metadata"
                if position is not None:  # the error may have to hide the name
                    part += f" (see the event at position {position:,})"
                self._check_text(text, name, part)

    def _check_addresses(self) -> set[str]:
        """Check the events that have an address. Return the addresses that others have too."""
        excused: set[str] = set()
        after = 0
        while searched := self._addresses - excused:
            for event in self._read_candidates([partial(_list_with_address, searched)], after):
                # Such an address may be in every event, so the search continues without it.
                if found := self._check_event(event) & searched:
                    excused |= found
                    after = event.position
                    break
            else:
                break
        return excused

    def _check_event(self, event: RecordedEvent) -> set[str]:
        job = self._job
        is_skipped = job.missing_ok and any(entry.type == event.type for entry in job.fields)
        if event.stream in self.streams or event.position in self._skipped or is_skipped:
            return set()
        part = f"the event {event.type!r} at position {event.position:,}"
        excused = self._check_text(self._to_undeclared_text(event), event.stream, part)
        return excused | (self._find_addresses_of_others(event) & self._addresses)

    def _check_text(self, text: str, stream: str, part: str) -> set[str]:
        """Refuse an event or a stream that has a personal value. Return its excused addresses."""
        has_id = self._has_id(text)
        if has_id:
            mentioned = {address for address in self._addresses if has_word(text, address)}
        else:  # "lee@example.org" is a word in "ann.lee@example.org"
            mentioned = self._addresses & _find_addresses(text)
        has_all = has_id and self._values and all(has_word(text, value) for value in self._values)
        if has_all or not all(self._is_excused(address, has_id=has_id) for address in mentioned):
            raise self._build_leftover_error(stream, part)
        return mentioned

    def _is_excused(self, address: str, *, has_id: bool) -> bool:
        return self._is_shared(address) or (not has_id and self._is_declared_for_others(address))

    def _build_leftover_error(self, stream: str, part: str) -> RequestError:
        is_personal = any(value in stream.casefold() for value in self._addresses | self._values)
        place = "another stream" if is_personal else f"stream {stream!r}"
        return RequestError(
            f"A personal value stays in {place}, in {part}. Nothing was changed. Name that stream, "
            "declare the field, or pass " + named("elsewhere_ok", "elsewhere_ok") + "."
        )

    def _search_same_role(self, address: str) -> bool:
        """Whether others have an undeclared address in the same role, such as a shop's sender."""
        if address not in self._undeclared:
            return False
        events = self._read_with_address([self._undeclared[address]], address)
        texts = (self._to_undeclared_text(e) for e in events if e.stream not in self.streams)
        return any(address in _find_addresses(text) and not self._has_id(text) for text in texts)

    def _search_other_people(self, address: str) -> bool:
        """Whether another person has an address in a declared field, as a spouse may."""
        events = self._read_with_address({entry.type for entry in self._job.fields}, address)
        return any(address in self._find_addresses_of_others(event) for event in events)

    def _read_with_address(self, types: Iterable[str], address: str) -> Iterator[RecordedEvent]:
        patterns = _to_like(address), "*", "*"
        queries = [partial(_list_positions, type_, patterns) for type_ in sorted(types)]
        return self._read_candidates(queries, 0)

    def _find_addresses_of_others(self, event: RecordedEvent) -> set[str]:
        """Return the addresses in the declared fields of the event's other people."""
        others = people.select_others(self._job.fields, event, self._job.person)
        return _find_addresses("\n".join(self._find_values(event, others)))

    def _has_id(self, text: str) -> bool:
        person = self._job.person.casefold()
        return has_word(text, person) or person in map(people.normalize_id, text.split("\n"))

    def _to_undeclared_text(self, event: RecordedEvent) -> str:
        """Join an event's values and names, without the declared fields of any person."""
        declared = people.select_version(self._job.fields, event)
        blanks = dict.fromkeys(people.merge_replacements(declared), b"null")
        contents = event.data, raw_metadata(event)
        contents = (redact(*contents, blanks) or contents)[:2]
        ids = [people.read_id(people.decode(event.data), entry.person) for entry in declared]
        texts = *map(to_searchable, contents), *ids, *_split_names([event.stream, *event.tags])
        return "\n".join(texts).casefold()

    def _add_own(self, events: list[RecordedEvent]) -> None:
        for event in events:
            self.streams[event.stream] += 1
            self._own_positions.append(event.position)
            fields = people.select_person(self._job.fields, event, self._job.person)
            self._values |= self._find_values(event, fields)
            if b"@" in event.data:
                # The metadata often has the address of a clerk, as the whole store does.
                in_data = _find_addresses(to_searchable(event.data).casefold())
                for address in in_data & _find_addresses(self._to_undeclared_text(event)):
                    self._undeclared.setdefault(address, event.type)

    def _read_candidates(self, queries: Sequence[_Query], past: int) -> Iterator[RecordedEvent]:
        """Yield the events that the queries find past a position."""
        for after in range(past, self.end, _SPAN) if queries else ():
            self._on_position(after)
            for query in queries:
                rows = [at for at in self._runtime.ask(partial(query, after)) if at <= self.end]
                for start in range(0, len(rows), _EVENTS):
                    positions = rows[start : start + _EVENTS]
                    read = partial(events_at, source=self._runtime, positions=positions)
                    yield from self._runtime.ask(read)

    def _add_redacted(self, event: RecordedEvent, fields: list[PersonalFields]) -> None:
        job = self._job
        indexes = tuple(map(job.fields.index, fields))
        if indexes not in self._plans:
            self._plans[indexes] = self._create_plan(fields)
        others = people.select_others(job.fields, event, job.person)
        shared = self._find_values(event, others)  # such as the surname of a spouse
        self._plans[indexes].examine(event, {job.person.casefold(), *shared})
        self._values |= self._find_values(event, fields)

    def _create_plan(self, fields: list[PersonalFields]) -> RedactionPlan:
        job = self._job
        redaction = Redaction(
            (),
            people.merge_replacements(fields),
            job.reason,
            keep_snapshots=job.keep_snapshots,
            dry_run=job.dry_run,
            missing_ok=job.missing_ok,
            elsewhere_ok=job.elsewhere_ok,
        )
        optional = [f"{DATA}.{path}" for entry in fields for path in entry.optional]
        limit = self._runtime.config.max_event_bytes
        return RedactionPlan(self._runtime, redaction, limit, optional)

    def _find_values(self, event: RecordedEvent, fields: list[PersonalFields]) -> set[str]:
        """Return the values of these fields that may identify a person, without the id."""
        result = redact(event.data, raw_metadata(event), people.merge_replacements(fields))
        old_values = result.old_values if result else []
        values = {value for _, old in old_values for value in find_long_values(old)}
        return values - {self._job.person.casefold()}

    def _check_not_hidden_in(self, event: RecordedEvent) -> None:
        """Refuse an event that has the person's id, and lacks the path for it."""
        person = self._job.person.casefold()
        declared = people.select_version(self._job.fields, event)
        document = people.decode(event.data)
        if declared and not any(_lacks_path(event, document, entry) for entry in declared):
            return
        try:
            has_id = person in map(people.normalize_id, collect_scalars(event.data))
            cause = "not at a path that is declared for its version"
            remedy = "Declare that version's paths"
        except InvalidEvent:
            has_id = has_word(to_searchable(event.data), person)
            cause = "its data is not JSON"
            remedy = "Name its stream, redact its whole data"
        if has_id:
            raise RequestError(
                f"The event {event.type!r} at position {event.position:,} has the person's id, but "
                f"{cause}. Nothing was changed. {remedy}, or skip such events with "
                + named("allow_missing", "missing_ok")
                + "."
            )

    def _check_type_names(self, reader: Reader) -> None:
        """Refuse only a near miss, because a store need not have each type."""
        stored = {name for _, name in reader.all("type_names")}
        typed = {entry.type for entry in self._job.fields if not entry.version}  # not by a class
        for name, other in product(sorted(typed - stored), sorted(stored - typed)):
            if _is_similar(name.casefold(), other.casefold()):
                raise RequestError(
                    f"The store has no event of the type {name!r}, but of {other!r}. Nothing was "
                    "changed. Check its spelling, or pass "
                    + named("allow_missing", "missing_ok")
                    + "."
                )

    def _check_snapshots(self, reader: Reader) -> None:
        """A snapshot can have a value whose event is gone, so no redaction would examine it."""
        with reader.scan("only_states") as rows:
            for stream, source, version, *contents in rows:
                text = "\n".join(map(to_searchable, contents))
                if stream not in self.streams and self._is_about_person(text):
                    fields = {"stream": stream, "source": source, "version": version, "only": True}
                    raise error_of(Refused("snapshot_conflict", fields))

    def _is_about_person(self, text: str) -> bool:
        """One value alone proves little, because other people have the same country or name."""
        values = {value for value in self._values if has_word(text, value)}
        if values == self._values or any("@" in value for value in values):
            return True
        return bool(values) and has_word(text, self._job.person.casefold())


def _is_similar(name: str, other: str) -> bool:
    is_part = name in other or other in name
    return is_part or SequenceMatcher(None, name, other).ratio() >= _SIMILARITY


def _lacks_path(event: RecordedEvent, document: object, entry: PersonalFields) -> bool:
    """Whether the id's path is missing, and neither a null nor a redaction explains that."""
    if not entry.replacements or payload_value(document, entry.person) is not None:
        return False
    if document is not None and entry.person in entry.optional:
        return False
    is_redacted = is_replaced(raw_metadata(event), f"{DATA}.{entry.person}")
    return not (is_redacted or ends_early(event.data, entry.person))


def _list_positions(type_: str, patterns: Sequence[str], after: int, reader: Reader) -> list[int]:
    rows = reader.all("positions_with_text", type_, after, after + _SPAN, *patterns)
    return [position for (position,) in rows]


def _list_with_id(person: str, values: set[str], after: int, reader: Reader) -> list[int]:
    text = person[:8] if people.UUID_TEXT.fullmatch(person) else _to_unescaped(person)
    patterns = _encode_patterns(values)
    rows = reader.all("positions_with_id_and_value", after, after + _SPAN, f"%{text}%", patterns)
    return [position for (position,) in rows]


def _list_with_address(addresses: set[str], after: int, reader: Reader) -> list[int]:
    rows = reader.all("positions_with_address", after, after + _SPAN, _encode_patterns(addresses))
    return [position for (position,) in rows]


def _list_streams(values: set[str], reader: Reader) -> list[tuple[str, bytes, int | None]]:
    return reader.all("streams_with_value", _encode_patterns(values))


def _find_addresses(text: str) -> set[str]:
    return set(_ADDRESS.findall(text))


def _split_names(names: list[str]) -> list[str]:
    """Add each name without its category, because an address may contain a hyphen too."""
    return [*names, *(name.partition("-")[2] for name in names if "@" in name)]


def _encode_patterns(values: set[str]) -> str:
    return json.dumps(list(map(_to_like, values)))


def _to_like(value: str) -> str:
    """Return a pattern that matches a value in JSON, whichever characters are escaped."""
    return "%".join(["", *_UNESCAPED.findall(value[:_PATTERN_MAX]), ""])


def _to_unescaped(text: str) -> str:
    """Return the longest part of a text that no JSON encoder escapes."""
    return max(_UNESCAPED.findall(text), key=len, default="")


def _to_patterns(person: str) -> tuple[str, str, str]:
    """Return a LIKE and two GLOB patterns that match all JSON with an id. The last is slow."""
    if people.UUID_TEXT.fullmatch(person):
        return f"%{person[:8]}%", "*", "*"
    if re.fullmatch("-?[0-9.]+", person):  # a number, with or without quotes
        return f"%{person}%", f"*{person}[^0-9]*", f"*[^0-9A-Za-z]{person}[^0-9]*"
    unescaped = _to_unescaped(person)
    end = '"' if unescaped == person else ""  # an encoder may have escaped any other character
    return f"%{unescaped}{end}%", "*", "*"
