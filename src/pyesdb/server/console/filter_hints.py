"""Suggests corrections for a filter line that misses events that the user probably wants."""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from pyesdb.model.calls.browsing import Previews
from pyesdb.model.errors import RequestError
from pyesdb.model.formats.encoding import key_to_scalar, payload_key
from pyesdb.model.near_misses import swap_json_type, to_dotted_path
from pyesdb.server.console import filter_line
from pyesdb.server.console.filter_line import Term
from pyesdb.server.console.visit import Visit

_ARRAY_OR_WILDCARD = re.compile(r"\*|\.[0-9]+(?:\.|$)")
_SEARCHES_MAX = 4
"""Each search may take 200 ms."""


class Hint(NamedTuple):
    """Why a filter skips events, and a link to the filter line that finds them."""

    text: str
    line: str
    url: str


async def find_hints(visit: Visit, within: Previews, *, has_matches: bool) -> list[Hint]:
    """Try other spellings of the parameter `q`, and return those that find an event."""
    hints: list[Hint] = []
    if visit.is_poll:
        return hints
    with suppress(RequestError):  # the list shows the error
        terms = filter_line.parse(visit.trimmed("q"))
        for text, line in list(_suggest_spellings(terms, has_matches=has_matches))[:_SEARCHES_MAX]:
            if (await visit.ask(filter_line.build_search(line, replace(within, limit=1)))).events:
                url = visit.here(q=line, before=None, event=None, top=None)
                hints.append(Hint(text, line, url))
    return hints


def _suggest_spellings(terms: list[Term], *, has_matches: bool) -> Iterator[tuple[str, str]]:
    """Yield (explanation, corrected line) pairs. A path that has matches is not corrected."""
    for index, term in enumerate(terms):
        if term.kind != "data":
            continue
        path = term.path if has_matches else to_dotted_path(term.path)
        variants: list[tuple[str, Term]] = []
        if not has_matches and ("*" in str(term.value) or _ARRAY_OR_WILDCARD.search(path)):
            text = "A filter on data has no wildcards, and does not look into arrays."
            variants.append((text, Term("word", _to_text(term.value), "*" in str(term.value))))
        elif path != term.path:
            variants.append(("A path has only dots between its keys.", term._replace(path=path)))
        if key := swap_json_type(payload_key(term.value) or ""):
            value = key_to_scalar(key)
            kind = "the text " if isinstance(value, str) else "no text, but "
            text = f"In some events, {path} is {kind}{json.dumps(value)}. This filter skips them."
            variants.append((text, term._replace(path=path, value=value)))
        for text, variant in variants:
            yield text, filter_line.format_line([*terms[:index], variant, *terms[index + 1 :]])


def _to_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)
