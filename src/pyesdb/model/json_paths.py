"""Finds values in JSON text by their paths, so that a replacement keeps all other bytes.

The machine uses this module, so its results must not depend on the interpreter. That rules out a
JSON decoder, whose limits for nesting and for long numbers differ between versions.
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

_STRING = rb'"(?:[^"\\]++|\\.)*+"'
_SPACE = re.compile(rb"[ \t\r\n]*+")
_KEY = re.compile(rb"(%b)\s*+:\s*+" % _STRING)
_SCALAR = re.compile(rb"%b|[-+.\w]++" % _STRING)
_TO_BRACKET = re.compile(rb'(?:[^"\[\]{}]++|%b)*+[\[\]{}]' % _STRING)
_SEPARATOR = re.compile(rb"\s*+([,\]}])\s*+")


class Span(NamedTuple):
    """The bytes of a value, and the path that selects it."""

    start: int
    end: int
    path: str


def find_values(text: bytes, paths: Sequence[str]) -> list[Span]:
    """Return the outermost values at the paths, in order. Text that is not JSON has none.

    Dots separate keys and indexes of arrays, and `*` matches any of them. A key may contain dots,
    and may occur twice.
    """
    start = len(text) - len(text.lstrip())
    try:
        return list(_find(text, start, {(path, path) for path in paths}))
    except ValueError:
        return []


def _find(text: bytes, offset: int, paths: set[tuple[str, str]]) -> Iterator[Span]:
    """Each item of `paths` pairs a full path with its unmatched remainder."""
    if not paths or not text.startswith((b"{", b"["), offset):
        return
    for key, start, end in _members(text, offset):
        if complete := [path for path, rest in paths if rest in (key, "*")]:
            yield Span(start, end, min(complete, key=lambda path: (path.count("*"), path)))
            continue
        deeper = {
            (path, rest.removeprefix(prefix))
            for path, rest in paths
            for prefix in (key + ".", "*.")
            if rest.startswith(prefix)
        }
        yield from _find(text, start, deeper)


def _members(text: bytes, offset: int) -> Iterator[tuple[str, int, int]]:
    """Yield the key or index, the start and the end of each value in an object or array."""
    is_object = text.startswith(b"{", offset)
    offset = _match(_SPACE, text, offset + 1).end()
    has_more, index = not text.startswith((b"}", b"]"), offset), 0
    while has_more:
        if is_object:
            quoted = _match(_KEY, text, offset)
            key, offset = quoted[1].decode(), quoted.end()
            key = json.loads(key) if "\\" in key else key[1:-1]
        else:
            key, index = str(index), index + 1
        end = _end_of_value(text, offset)
        yield key, offset, end
        separator = _match(_SEPARATOR, text, end)
        has_more, offset = separator[1] == b",", separator.end()


def _end_of_value(text: bytes, offset: int) -> int:
    if not text.startswith((b"{", b"["), offset):
        return _match(_SCALAR, text, offset).end()
    depth, offset = 1, offset + 1
    while depth:
        offset = _match(_TO_BRACKET, text, offset).end()
        depth += 1 if text[offset - 1] in b"{[" else -1
    return offset


def _match(pattern: re.Pattern[bytes], text: bytes, offset: int) -> re.Match[bytes]:
    match = pattern.match(text, offset)
    if match is None:
        raise ValueError(offset)
    return match
