"""Finds the events and values that a filter or a redaction was probably meant to match.

Matching stays literal, because subscriptions and indexes depend on it. So this module only explains
the misses. A path or name that occurs literally in an event is never treated as another notation.
"""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import batched, chain, product

from msgspec.structs import replace

from pyesdb.model.events import RecordedEvent, raw_metadata
from pyesdb.model.formats.encoding import (
    is_array,
    is_object,
    key_to_scalar,
    payload_key,
    payload_value,
)
from pyesdb.model.formats.json_paths import find_values
from pyesdb.model.patterns import compile_lazily
from pyesdb.model.people import decode
from pyesdb.model.redaction import DATA, is_replaced
from pyesdb.model.selectors import EVERYTHING, Clause, Selector, glob_to_regex
from pyesdb.model.wording import plural

Search = Callable[[Selector], Iterable[RecordedEvent]]
"""Returns the events of a selector, lazily."""
_WARNINGS_MAX, _POSITIONS_MAX, _CLAUSES_PER_SEARCH, _VARIED_FIELDS_MAX = 10, 20, 64, 3
_BRACKETS = compile_lazily(r"""\[['"]?([^\]]*?)['"]?\]""")
_SCALAR = compile_lazily(r"true|false|null|-?(?:0|[1-9][0-9]{0,40})(?:\.[0-9]{1,40})?")
_BY_POSITION = "Select them by their positions:"


def to_dotted_path(path: str) -> str:
    """Convert a path of JSONPath, jq or JSON Pointer to keys with dots between them."""
    dotted = _BRACKETS.sub(lambda match: f".{match[1] or '*'}", path.strip())
    dotted = dotted.replace("/", ".") if dotted.startswith("/") else dotted
    return re.sub(r"^\$?\.+", "", dotted) or path


def swap_json_type(key: str) -> str | None:
    """Convert a `payload_key` from a number or boolean to a string, or the other way round."""
    value = key_to_scalar(key)
    if not isinstance(value, str):
        return payload_key(json.dumps(value))
    return payload_key(json.loads(value.lower())) if _SCALAR.fullmatch(value.lower()) else None


def _find_similar(document: object, path: str) -> list[tuple[str, object]]:
    """Return the values that a path may refer to, each with its path in redaction syntax."""
    keys = to_dotted_path(path).split(".")
    spellings = [keys, keys[1:]] if keys[0] == DATA and keys[1:] else [keys]
    with suppress(RecursionError):
        return [pair for spelling in spellings for pair in _walk(document, spelling, ())]
    return []


def _walk(value: object, keys: list[str], trail: tuple[str, ...]) -> Iterator[tuple[str, object]]:
    """Follow keys in any letter case, and into every element of an array."""
    if not keys:
        yield ".".join(trail), value
    elif is_object(value):
        for name, inner in value.items():
            if keys[0] == "*" or name.casefold() == keys[0].casefold():
                yield from _walk(inner, keys[1:], (*trail, "*" if keys[0] == "*" else name))
    elif is_array(value):
        is_index = keys[0] == "*" or keys[0].isdecimal()
        for index, inner in enumerate(value):
            if not is_index:
                yield from _walk(inner, keys, (*trail, "*"))
            elif keys[0] in ("*", str(index)):
                yield from _walk(inner, keys[1:], (*trail, keys[0]))


def ends_early(text: bytes, path: str) -> bool:
    """Whether a null or an empty container is on the way to a path, so nothing is stored there."""
    while path := path.rpartition(".")[0]:
        if spans := find_values(text, [path]):
            return all(text[start:end] in (b"null", b"[]", b"{}") for start, end, _ in spans)
    return False


class AbsentPaths:
    """Tracks the paths of a redaction that occur in none of its selected events."""

    def __init__(self, paths: Iterable[str]) -> None:
        self._suggestions = {path: "" for path in paths if path != DATA}
        self._doubtful: set[str] = set()
        """An empty list does not show that a path is misspelled. Any other event without it may."""

    def examine(self, event: RecordedEvent) -> None:
        """Search a selected event for the paths, and for other notations of them."""
        for path, suggestion in list(self._suggestions.items()):
            part, _, inner = path.partition(".")
            text = event.data if part == DATA else raw_metadata(event)
            if find_values(text, [inner]) or is_replaced(raw_metadata(event), path):
                del self._suggestions[path]
            elif not ends_early(text, inner):
                self._doubtful.add(path)
                if not suggestion and (similar := _find_similar(decode(text), inner)):
                    self._suggestions[path] = similar[0][0]

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each path that no examined event has."""
        for path, suggestion in self._suggestions.items():
            part, _, inner = path.partition(".")
            advice = f"Write it as {suggestion:.200}." if suggestion else "Check its spelling."
            if path in self._doubtful:
                yield f"No selected event has the path {inner:.200} in its {part}. {advice}"


def explain_misses(
    selector: Selector, search: Search, selected: Sequence[RecordedEvent] = ()
) -> list[str]:
    """Return warnings about the events that a selector nearly matches.

    Pass any known matches as `selected`, which may save a search.
    """
    misses, absent_paths = Comparison(selector, search, selected).explain()
    return [*misses, *absent_paths][:_WARNINGS_MAX]


class Comparison:
    """Searches with a wider selector, and explains each event that only the wider one matches."""

    def __init__(
        self, selector: Selector, search: Search, selected: Sequence[RecordedEvent]
    ) -> None:
        self._selector, self._search = selector, search
        clauses = selector.clauses
        wildcard_parts = {part for clause in clauses for part in _iter_wildcard_clauses(clause)}
        self._wildcards = {part for part in wildcard_parts if not _has_match(search, part)}
        """One clause for each name or value with a * that no event contains literally."""
        self._absent_paths = {path for clause in clauses for path, _ in clause.payload}
        scopes = [self._widen_names(clause) for clause in clauses if clause.payload]
        self._has_events = False
        for event in chain(selected, self._search_all(scopes)):
            self._has_events = True
            document = decode(event.data)
            self._absent_paths = {p for p in self._absent_paths if not payload_value(document, p)}
            if not self._absent_paths:
                break

    def explain(self) -> tuple[list[str], list[str]]:
        """Describe the skipped events, and the filter's other paths that match no value."""
        clauses = self._selector.clauses
        wider = [wide for clause in clauses for wide in self._widen(clause) if wide != clause]
        positions: dict[str, set[int]] = defaultdict(set)
        explained: set[str] = set()
        for event in self._search_all(wider):
            document = decode(event.data)
            causes = [self._explain(clause, event, document) for clause in clauses]
            if "" not in causes and (cause := next(filter(None, causes), None)):
                positions[cause].add(event.position)
                explained.update(path for path, _ in clauses[causes.index(cause)].payload)
        misses = [_describe(cause, sorted(missed)) for cause, missed in positions.items()]
        absent_paths = [
            f"The filter's path {path:.200} matches no value in the events that it examined. "
            "Check its spelling. A path has dots between its keys, and no wildcards or arrays."
            for path in sorted(self._absent_paths - explained)
            if self._has_events
        ]
        return misses[:_WARNINGS_MAX], absent_paths[:_WARNINGS_MAX]

    def _search_all(self, clauses: list[Clause]) -> Iterator[RecordedEvent]:
        for batch in batched(dict.fromkeys(clauses), _CLAUSES_PER_SEARCH, strict=False):
            yield from self._search(Selector(batch))

    def _widen_names(self, clause: Clause) -> Clause:
        """Drop the payload fields, and the lists of names that have a wildcard."""
        parts = self._wildcards.intersection(_iter_wildcard_clauses(clause))
        return Clause(
            None if any(part.streams for part in parts) else clause.streams,
            None if any(part.types for part in parts) else clause.types,
            tuple(tag for tag in clause.tags if Clause(tags=(tag,)) not in self._wildcards),
            clause.stream_patterns,
            clause.type_patterns,
        )

    def _widen(self, clause: Clause) -> Iterator[Clause]:
        """Yield clauses that cover all near misses. They keep the parts that use an index."""
        choices = [
            [(path, variant) for variant in (key, swap_json_type(key)) if variant]
            for path, key in clause.payload
            if path not in self._absent_paths
            and Clause(payload=((path, key),)) not in self._wildcards
        ]
        fixed, varied = [c for c in choices if not c[1:]], [c for c in choices if c[1:]]
        for fields in product(*fixed, *varied[:_VARIED_FIELDS_MAX]):
            yield self._widen_names(clause).and_(Clause(payload=fields))

    def _explain(self, clause: Clause, event: RecordedEvent, document: object) -> str | None:
        """Return "" for a match, the causes of a near miss, and None for any other event."""
        patterns = replace(clause, streams=None, types=None, tags=())
        if not patterns.matches_names(event.stream, event.type, ()):
            return None
        causes = [
            self._explain_name("stream", clause.streams, [event.stream]),
            self._explain_name("type", clause.types, [event.type]),
            *(self._explain_name("tag", (tag,), event.tags) for tag in clause.tags),
            *(self._explain_field(path, key, document) for path, key in clause.payload),
        ]
        if None in causes:
            return None
        ordered = sorted(filter(None, causes), key=lambda cause: cause.endswith(_BY_POSITION))
        return " ".join(ordered)

    def _explain_name(
        self, kind: str, expected: tuple[str, ...] | None, names: Sequence[str]
    ) -> str | None:
        if expected is None or any(name in expected for name in names):
            return ""
        for pattern in expected:
            part = replace(EVERYTHING, **{f"{kind}s": (pattern,)})
            if part in self._wildcards and any(map(glob_to_regex(pattern).match, names)):
                cause = f"The * in the {kind} {pattern:.200} is not a wildcard."
                if kind == "tag":
                    return f"{cause} {_BY_POSITION}"
                python = f"select.pattern({kind}={pattern!r:.200})"
                if kind == "stream" and "*" not in pattern[:-1] and pattern[:-1]:
                    return f"{cause} Use --prefix {pattern[:-1]:.200}, or {python}."
                return f"{cause} Repeat the filter for each {kind}, or use {python}."
        return None

    def _explain_field(self, path: str, key: str, document: object) -> str | None:
        if path not in self._absent_paths:
            return self._explain_value(path, key, payload_value(document, path))
        for suggestion, value in _find_similar(document, path):
            items = value if is_array(value) else [value]
            for stored in map(payload_key, items):
                if (cause := self._explain_value(path, key, stored, suggestion)) is None:
                    continue
                if stored != payload_value(document, suggestion):
                    return (
                        f"The path {path:.200} of a filter has no wildcards, and does not look "
                        f"into arrays. {_BY_POSITION}"
                    )
                return f"Write the path {path:.200} as {suggestion:.200}. {cause}".rstrip()
        return None

    def _explain_value(
        self, path: str, key: str, stored: str | None, suggestion: str = ""
    ) -> str | None:
        if stored == key or stored is None:
            return "" if stored else None
        value, expected = (key_to_scalar(each) for each in (stored, key))
        if stored == swap_json_type(key):
            name, shown = suggestion or path, json.dumps(value)
            if not isinstance(value, str):
                return f"The value of {name:.200} is {shown}, not a text. Write it without quotes."
            return (
                f"The value of {name:.200} is the text {shown}. Write it in double quotes; in a "
                f"shell, write '{name:.200}={shown}'."
            )
        is_wildcard = Clause(payload=((path, key),)) in self._wildcards
        if is_wildcard and isinstance(value, str) and glob_to_regex(expected).match(value):
            return f"The * in the value {expected:.200} is not a wildcard. {_BY_POSITION}"
        return None


def _has_match(search: Search, clause: Clause) -> bool:
    return any(True for _ in search(Selector((clause,))))


def _iter_wildcard_clauses(clause: Clause) -> Iterator[Clause]:
    yield from (Clause(streams=(name,)) for name in clause.streams or () if "*" in name)
    yield from (Clause(types=(name,)) for name in clause.types or () if "*" in name)
    yield from (Clause(tags=(tag,)) for tag in clause.tags if "*" in tag)
    yield from (Clause(payload=(field,)) for field in clause.payload if "*" in field[1])


def _describe(cause: str, positions: list[int]) -> str:
    text = f"The filter skips {plural(len(positions), 'event')} that it nearly matches. {cause}"
    if not cause.endswith(_BY_POSITION):
        return text
    rest = len(positions) - _POSITIONS_MAX
    listing = " ".join(map(str, positions[:_POSITIONS_MAX]))
    return f"{text} {listing}{f' and {rest:,} more' if rest > 0 else ''}."
