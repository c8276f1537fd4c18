"""Points in a store's history: stream versions, consistency tokens, cursors and ETags."""

from functools import total_ordering
from typing import Self

import msgspec
from msgspec.structs import astuple

from pyesdb.model.errors import HistoryChanged, RequestError
from pyesdb.model.patterns import compile_lazily
from pyesdb.model.states import ExpectedVersion, StreamState, StreamVersion

# A command carries its expected version as a number: a version, or one of these codes.
NO_STREAM, ANY, EXISTS = -1, -2, -3
_BY_STATE = {StreamState.NO_STREAM: NO_STREAM, StreamState.ANY: ANY, StreamState.EXISTS: EXISTS}
_BY_CODE = {code: state for state, code in _BY_STATE.items()}

COMMON_INCARNATION_MAX = 1_000_000
"""A new catalog begins past this position, at random. The catalogs of the first releases began at
1, so lower incarnations occur in many databases."""


def encode_expected(expected: object) -> int:
    """Convert `expected` into the number that a command carries. Raises RequestError."""
    if isinstance(expected, StreamState):
        return _BY_STATE[expected]
    if type(expected) is int and 0 <= expected < 2**62:
        return expected
    raise RequestError(
        f"expected must be a version (0, 1, 2, ...) or a StreamState, not {expected!r:.100}."
    )


def decode_expected(code: int) -> ExpectedVersion:
    """Convert a code back into the user's form."""
    return _BY_CODE.get(code, code)


def version_of(version: int) -> StreamVersion:
    """Convert a stored last version to its API form. -1 means that the stream does not exist."""
    return StreamState.NO_STREAM if version < 0 else version


def _parse_point(text: object, prefix: str, what: str) -> tuple[int, int]:
    parts = text.split(".") if isinstance(text, str) and len(text) < 64 else []
    if (
        len(parts) == 3
        and parts[0] == prefix
        and all(p.isascii() and p.isdigit() for p in parts[1:])
    ):
        return int(parts[1]), int(parts[2])
    raise RequestError(f"Not a {what}: {text!r:.80}; pass the text that str({what}) returned.")


class _Mark(msgspec.Struct, frozen=True, gc=False):
    incarnation: int

    def __lt__(self, other: object) -> bool:
        if not isinstance(other, type(self)):
            raise TypeError(f"Cannot compare {type(self).__name__} with {type(other).__name__}.")
        if other.incarnation != self.incarnation:
            raise HistoryChanged(f"{other} and {self} belong to different histories.")
        return astuple(self) < astuple(other)


@total_ordering
class Token(_Mark, frozen=True, gc=False):
    """A consistency token, which identifies a write's log entry. Comparable within one history."""

    applied: int

    def __str__(self) -> str:
        return f"t1.{self.incarnation}.{self.applied}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Convert text back into a consistency token.

        Args:
            text: The result of `str(token)`.

        Raises:
            RequestError: The text is not a token.
        """
        return cls(*_parse_point(text, "t1", "token"))


@total_ordering
class Cursor(_Mark, frozen=True, gc=False):
    """A reader's position in one history of a store. Comparable within that history."""

    position: int

    def __str__(self) -> str:
        return f"c1.{self.incarnation}.{self.position}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Convert text back into a cursor.

        Args:
            text: The result of `str(cursor)`.

        Raises:
            RequestError: The text is not a cursor.
        """
        return cls(*_parse_point(text, "c1", "cursor"))


# -- ETags. A restored store reuses versions for other events, so they include its incarnation.

_MISSING = "none"
_ETAG = compile_lazily(rf'(?:W/)?"([0-9]{{1,19}})\.([0-9]{{1,18}}|{_MISSING})(?:[-;:]+[a-z]+)*"')
"""Also accepts the weak prefix and the encoding suffix that compressing proxies add."""


def to_etag(incarnation: int, version: StreamVersion) -> str:
    """Return the value of an ETag header, with its quotes."""
    return f'"{incarnation}.{version if isinstance(version, int) else _MISSING}"'


def parse_etag(text: str) -> tuple[int, StreamVersion] | None:
    """Return the incarnation and the version of an ETag, or None if the text has another form."""
    if (match := _ETAG.fullmatch(text)) is None:
        return None
    return int(match[1]), StreamState.NO_STREAM if match[2] == _MISSING else int(match[2])
