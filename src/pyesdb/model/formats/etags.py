"""ETags: the version of a stream, with the incarnation of its store.

A restored store repeats version numbers for other events, but it has a new incarnation.
"""

import re

from pyesdb.model.states import StreamState, StreamVersion

_MISSING = "none"
_ETAG = re.compile(rf'(?:W/)?"([0-9]{{1,19}})\.([0-9]{{1,18}}|{_MISSING})(?:[-;:]+[a-z]+)*"')
"""Also accepts the weak prefix and the encoding suffix that compressing proxies add."""


def to_etag(incarnation: int, version: StreamVersion) -> str:
    """Return the value of an ETag header, with its quotes."""
    return f'"{incarnation}.{version if isinstance(version, int) else _MISSING}"'


def parse_etag(text: str) -> tuple[int, StreamVersion] | None:
    """Return the incarnation and the version of an ETag, or None if the text has another form."""
    if (match := _ETAG.fullmatch(text)) is None:
        return None
    return int(match[1]), StreamState.NO_STREAM if match[2] == _MISSING else int(match[2])
