"""Parses the filter line: `type:FlightArrived tag:origin:EWR stream:aircraft-N4* data.flight:UA1`.

An event must match one of the types, one of the streams, and all tags, fields and words. Quoted
text is literal: it may contain spaces and `*`, and a quoted data value is a string.
"""

import json
import math
import re
from functools import reduce
from typing import NamedTuple

from msgspec.structs import replace

from pyesdb.model.calls.browsing import Previews, TextSearch
from pyesdb.model.errors import InvalidSelector
from pyesdb.model.formats.encoding import Json
from pyesdb.model.selectors import Query, Selector, select

CHARACTERS_MAX, TERMS_MAX = 2_000, 20
_QUOTED = r'"(?:[^"\\]|\\.)*+"'
_TERM = re.compile(rf'\s*(?:([^\s:"]*+(?:{_QUOTED})?):)?({_QUOTED}|[^\s"]*+)(?:\s+|\Z)')
_PLAIN = re.compile(r'[^\s"*]+')
_HELP = "Use type:NAME, stream:NAME, tag:TAG or data.PATH:VALUE."


class Term(NamedTuple):
    """One condition. `kind` is "type", "stream", "tag", "word", or "data" with a `path`."""

    kind: str
    value: Json
    is_pattern: bool = False
    path: str = ""

    def selector(self) -> Selector:
        """Return the selector of this condition."""
        if self.kind == "data":
            return select.payload({self.path: self.value})
        if self.is_pattern:
            return select.pattern(**{self.kind: self.value})
        factories = {"type": select.event_type, "stream": select.stream, "tag": select.tags}
        return factories[self.kind](self.value)


def parse(line: str) -> list[Term]:
    """Split a line into terms. Text without a known key is a word. Raises InvalidSelector."""
    line = line.strip()
    terms: list[Term] = []
    offset = 0
    while offset < len(line):
        if len(line) > CHARACTERS_MAX or len(terms) == TERMS_MAX:
            raise InvalidSelector(
                f"A filter may have {TERMS_MAX} terms and {CHARACTERS_MAX:,} characters at most."
            )
        match = _TERM.match(line, offset)
        if match is None:
            raise InvalidSelector(
                f"The filter has a misplaced quote in {line[offset:]!r:.60}. Put quotes around "
                'a whole name, as in stream:"order 1".'
            )
        terms.append(_parse_term(match[1], match[2]))
        offset = match.end()
    return terms


def _parse_term(key: str | None, text: str) -> Term:
    is_quoted = text.startswith('"')
    value = _unquote(text)
    if key is None:
        return Term("word", value, not is_quoted)
    if key not in ("type", "stream", "tag") and not key.startswith("data."):
        return Term("word", f"{key}:{text}", not is_quoted)  # such as a pasted tag or URN
    if not text:
        raise InvalidSelector(f"The filter has no value after {key + ':'!r:.60}. {_HELP}")
    if key.startswith("data."):
        path = _unquote(key.removeprefix("data."))
        return Term("data", value if is_quoted else _parse_scalar(text), path=path)
    is_pattern = "*" in text and not is_quoted
    if is_pattern and key == "tag":
        raise InvalidSelector("A tag cannot be a pattern. If the * belongs to it, use quotes.")
    return Term(key, value, is_pattern)


def _unquote(text: str) -> str:
    return re.sub(r"\\(.)", r"\1", text[1:-1]) if text.startswith('"') else text


def _parse_scalar(text: str) -> Json:
    """Parse a word as a JSON number, boolean or null. Return any other word unchanged."""
    if text[0] in "[{":
        return text
    try:
        value = json.loads(text)
    except ValueError:
        return text
    return text if isinstance(value, float) and not math.isfinite(value) else value


def group_terms(terms: list[Term]) -> list[list[Term]]:
    """Group terms, so that an event must match one term of each group."""
    alternatives = [[term for term in terms if term.kind == kind] for kind in ("stream", "type")]
    required = [[term] for term in terms if term.kind in ("tag", "data")]
    return [group for group in alternatives if group] + required


def selector(terms: list[Term]) -> Selector | None:
    """Combine terms into a selector, or None for all events. Raises InvalidSelector."""
    for term in terms:
        if term.kind == "word":
            raise InvalidSelector(
                f"Only a list can search for the text {term.value!r:.60}. {_HELP}"
            )
    parts = [Query(term.selector() for term in group) for group in group_terms(terms)]
    return reduce(Selector.__and__, parts) if parts else None


def selector_terms(terms: list[Term]) -> list[Term]:
    """Return the terms that a selector can express."""
    return [term for term in terms if term.kind != "word"]


def build_search(line: str, within: Previews) -> Previews | TextSearch:
    """Return the query for the events of `within` that match a line. Raises InvalidSelector."""
    terms = parse(line)
    within = replace(within, select=selector(selector_terms(terms)))
    words = _split_words([term for term in terms if term.kind == "word"])
    return TextSearch(within, words) if words else within


def to_text_search(terms: list[Term]) -> str:
    """Return a line that searches all text for the values of these terms."""
    return " ".join(
        word if _PLAIN.fullmatch(word) and ":" not in word else _quote(word)
        for word in _split_words(terms)
    )


def _split_words(terms: list[Term]) -> tuple[str, ...]:
    words: list[str] = []
    for term in terms:
        text = term.value if isinstance(term.value, str) else json.dumps(term.value)
        words += text.split("*") if term.is_pattern else [text]
    return tuple(filter(None, words))


def format_term(kind: str, name: str) -> str:
    """Return the term that selects exactly one type, stream or tag."""
    return f"{kind}:{name if _PLAIN.fullmatch(name) else _quote(name)}"


def format_line(terms: list[Term]) -> str:
    """Return a line that `parse` splits into these terms."""
    return " ".join(map(_format, terms))


def _format(term: Term) -> str:
    if term.kind == "data":
        path = term.path if re.fullmatch(r'[^\s:"]+', term.path) else _quote(term.path)
        value = _quote(term.value) if isinstance(term.value, str) else json.dumps(term.value)
        return f"data.{path}:{value}"
    if term.kind == "word":
        is_bare = term.is_pattern and re.fullmatch(r'[^\s:"]+', term.value)
        return term.value if is_bare else _quote(term.value)
    return f"{term.kind}:{term.value}" if term.is_pattern else format_term(term.kind, term.value)


def _quote(name: str) -> str:
    return '"{}"'.format(re.sub(r'["\\]', r"\\\g<0>", name))
