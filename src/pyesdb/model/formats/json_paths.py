"""Finds values in JSON text by their paths, so that a replacement keeps all other bytes.

The machine uses this module, so its results must not depend on the interpreter. That rules out a
JSON decoder, whose limits for nesting and for long numbers differ between versions.
"""

import json
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from pyesdb.model.patterns import compile_lazily

_STRING = rb'"(?:[^"\\]++|\\.)*+"'
_SPACE = compile_lazily(rb"[ \t\r\n]*+")
_KEY = compile_lazily(rb"(%b)\s*+:\s*+" % _STRING)
_SCALAR = compile_lazily(rb"%b|[-+.\w]++" % _STRING)
_TO_BRACKET = compile_lazily(rb'(?:[^"\[\]{}]++|%b)*+[\[\]{}]' % _STRING)
_SEPARATOR = compile_lazily(rb"\s*+([,\]}])\s*+")


class Span(NamedTuple):
    """A JSON value's byte range, and the path that selects it."""

    start: int
    end: int
    path: str


def find_values(text: bytes, paths: Sequence[str]) -> list[Span]:
    """Return the outermost values at the paths, in order. Text that is not JSON has no values.

    Dots separate keys and indexes of arrays, and `*` matches any key or index. A key may contain
    dots, and may occur twice.
    """
    start, matcher = len(text) - len(text.lstrip()), _Matcher(paths)
    try:
        return list(matcher.find(text, start, matcher.starts))
    except ValueError:
        return []


class _Matcher:
    """Matches all paths in one pass, so the text is not scanned once per path.

    Each path has one bit per key, and one for its end. A bit is set if all earlier keys match.
    """

    def __init__(self, paths: Sequence[str]) -> None:
        self.starts = 0
        self._bits_by_key: dict[str, int] = {}
        self._path_by_end: dict[int, str] = {}
        bit = 1
        for path in sorted(paths, key=lambda path: (path.count("*"), path)):
            self.starts |= bit
            for key in path.split("."):
                self._bits_by_key[key] = self._bits_by_key.get(key, 0) | bit
                bit <<= 1
            self._path_by_end[bit] = path
            bit <<= 1
        self._ends = sum(self._path_by_end)

    def find(self, text: bytes, offset: int, bits: int) -> Iterator[Span]:
        """Yield the matches inside a value. Each reports its path with the fewest wildcards."""
        if not bits or not text.startswith((b"{", b"["), offset):
            return
        by_wildcard = (bits & self._bits_by_key.get("*", 0)) << 1
        for key, start, end in _iter_members(text, offset):
            matched_bits = bits
            for part in key.split("."):
                matched_bits = (matched_bits & self._bits_by_key.get(part, 0)) << 1
            matched_bits |= by_wildcard
            if ends := matched_bits & self._ends:
                yield Span(start, end, self._path_by_end[ends & -ends])  # the lowest bit
            else:
                yield from self.find(text, start, matched_bits)


def _iter_members(text: bytes, offset: int) -> Iterator[tuple[str, int, int]]:
    """Yield the key or index, the start and the end of each value in an object or array."""
    is_object = text.startswith(b"{", offset)
    offset = _require_match(_SPACE, text, offset + 1).end()
    has_more, index = not text.startswith((b"}", b"]"), offset), 0
    while has_more:
        if is_object:
            key_match = _require_match(_KEY, text, offset)
            key, offset = key_match[1].decode(), key_match.end()
            key = json.loads(key) if "\\" in key else key[1:-1]
        else:
            key, index = str(index), index + 1
        end = _find_value_end(text, offset)
        yield key, offset, end
        separator = _require_match(_SEPARATOR, text, end)
        has_more, offset = separator[1] == b",", separator.end()


def _find_value_end(text: bytes, offset: int) -> int:
    if not text.startswith((b"{", b"["), offset):
        return _require_match(_SCALAR, text, offset).end()
    depth, offset = 1, offset + 1
    while depth:
        offset = _require_match(_TO_BRACKET, text, offset).end()
        depth += 1 if text[offset - 1] in b"{[" else -1
    return offset


def _require_match(pattern: re.Pattern[bytes], text: bytes, offset: int) -> re.Match[bytes]:
    match = pattern.match(text, offset)
    if match is None:
        raise ValueError(offset)
    return match
