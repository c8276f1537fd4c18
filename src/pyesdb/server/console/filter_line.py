"""Parses the filter line: `type:FlightArrived tag:origin:EWR stream:aircraft-N4* data.flight:UA1`.

An event must have one of the types, one of the streams, all tags and all fields. Quotes make text
literal: it may then contain spaces and `*`, and a value in the data is then a string.
"""

from __future__ import annotations

import json
import math
import re
from functools import reduce
from typing import Any, NamedTuple

from pyesdb.model.errors import InvalidSelector
from pyesdb.model.selectors import Query, Selector, select

CHARACTERS_MAX, TERMS_MAX = 2_000, 20
_QUOTED = r'"(?:[^"\\]|\\.)*+"'
_TERM = re.compile(rf'\s*(?:([^\s:"]*+(?:{_QUOTED})?):)?({_QUOTED}|[^\s"]*+)(?:\s+|\Z)')
_PLAIN = re.compile(r'[^\s"*]+')
_HELP = "Use type:NAME, stream:NAME, tag:TAG or data.PATH:VALUE."


class Term(NamedTuple):
    """One condition. `kind` is "type", "stream", "tag" or "data"; only "data" has a `path`."""

    kind: str
    value: Any
    is_pattern: bool = False
    path: str = ""

    def selector(self) -> Selector:
        """Return the selector of this condition."""
        if self.kind == "data":
            return select.payload({self.path: self.value})
        if self.is_pattern:
            return select.pattern(**{self.kind: self.value})
        exact = {"type": select.event_type, "stream": select.stream, "tag": select.tags}
        return exact[self.kind](self.value)


def parse(line: str) -> list[Term]:
    """Split a line into terms. A word alone is a part of a type. Raises InvalidSelector."""
    line = line.strip()
    terms: list[Term] = []
    at = 0
    while at < len(line):
        if len(line) > CHARACTERS_MAX or len(terms) == TERMS_MAX:
            raise InvalidSelector(
                f"A filter may have {TERMS_MAX} terms and {CHARACTERS_MAX:,} characters at most."
            )
        found = _TERM.match(line, at)
        if found is None:
            raise InvalidSelector(
                f"The filter has a misplaced quote in {line[at:]!r:.60}. Put quotes around a whole "
                'name, as in stream:"order 1".'
            )
        terms.append(_term(found[1], found[2]))
        at = found.end()
    return terms


def _term(key: str | None, text: str) -> Term:
    is_quoted = text.startswith('"')
    value = _unquoted(text)
    if key is None:
        return Term("type", value if is_quoted else f"*{value}*", not is_quoted)
    if not text:
        raise InvalidSelector(f"The filter has no value after {key + ':'!r:.60}. {_HELP}")
    if key.startswith("data."):
        path = _unquoted(key.removeprefix("data."))
        return Term("data", value if is_quoted else _scalar(text), path=path)
    if key not in ("type", "stream", "tag"):
        raise InvalidSelector(f"The filter does not know {key + ':'!r:.60}. {_HELP}")
    is_pattern = "*" in text and not is_quoted
    if is_pattern and key == "tag":
        raise InvalidSelector("A tag cannot be a pattern. If the * belongs to it, use quotes.")
    return Term(key, value, is_pattern)


def _unquoted(text: str) -> str:
    return re.sub(r"\\(.)", r"\1", text[1:-1]) if text.startswith('"') else text


def _scalar(text: str) -> Any:
    """Return the number, boolean or null that a word spells, or else the word."""
    if text[0] in "[{":
        return text
    try:
        value = json.loads(text)
    except ValueError:
        return text
    return text if isinstance(value, float) and not math.isfinite(value) else value


def groups(terms: list[Term]) -> list[list[Term]]:
    """Group terms, so that an event must match one term of each group."""
    alternatives = [[term for term in terms if term.kind == kind] for kind in ("stream", "type")]
    required = [[term] for term in terms if term.kind in ("tag", "data")]
    return [group for group in alternatives if group] + required


def selector(terms: list[Term]) -> Selector | None:
    """Combine terms into a selector, or None for all events. Raises InvalidSelector."""
    parts = [Query(term.selector() for term in group) for group in groups(terms)]
    return reduce(Selector.__and__, parts) if parts else None


def spelled(kind: str, name: str) -> str:
    """Return the term that selects exactly one type, stream or tag."""
    if _PLAIN.fullmatch(name):
        return f"{kind}:{name}"
    return '{}:"{}"'.format(kind, re.sub(r'["\\]', r"\\\g<0>", name))
