"""The expected state "exists". In KurrentDB, it also holds for a stream that has only metadata."""

from __future__ import annotations

from pyesdb.model.appends import Append
from pyesdb.model.errors import WrongExpectedVersion
from pyesdb.model.results import StreamInfo
from pyesdb.model.states import StreamState
from pyesdb.server.kurrent.repeats import StreamEnd, store_once
from pyesdb.server.kurrent.request import Request


def stream_exists(info: StreamInfo | None) -> bool:
    """True if a stream is active, or has metadata and has never had events."""
    if info is None:
        return False
    return info.state == "active" or (info.state == "deleted" and info.version < 0)


async def store_parts(request: Request, parts: list[Append]) -> list[StreamEnd]:
    """Like `store_once`, but after a conflict, treat a stream with only metadata as existing."""
    try:
        return await store_once(request, parts)
    except WrongExpectedVersion as error:
        if error.expected is not StreamState.EXISTS or not request.may_read:
            raise
    return await store_once(request, [await _relax_expected_state(request, part) for part in parts])


async def _relax_expected_state(request: Request, part: Append) -> Append:
    """Return the part, without its expected state if metadata alone satisfies that state."""
    if part.expected is StreamState.EXISTS:
        info = await request.stream_info(str(part.stream))
        if info is not None and info.version < 0 and stream_exists(info):
            return Append(part.stream, part.events)
    return part
