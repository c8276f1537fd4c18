"""The route that follows a store with server-sent events."""

import time
from collections.abc import AsyncGenerator
from datetime import datetime
from typing import Annotated, Literal

import msgspec
from starlette.responses import Response

from pyesdb.api.aio.follower import AsyncFollower
from pyesdb.model import errors as e
from pyesdb.model.calls import queries as q
from pyesdb.model.events import RecordedEvent
from pyesdb.model.versions import Cursor
from pyesdb.server.gateway.fetching import CATCHING_UP_S, fetch_batch
from pyesdb.server.gateway.streamed import StreamedResponse
from pyesdb.server.http.decoding import decode_start
from pyesdb.server.http.events import (
    CloudEvent,
    Event,
    Format,
    encode_event,
    encode_sse,
    to_one_line,
)
from pyesdb.server.http.fields import (
    CURSOR_PATTERN,
    EVENT_STREAM,
    TIME_TEXT,
    WARNINGS_HEADER,
    CursorText,
    Number,
    Reading,
    Strict,
    doc,
    rule,
)
from pyesdb.server.http.problems import Problem, to_problem
from pyesdb.server.http.request import Request
from pyesdb.server.http.routing import STORE, Routes
from pyesdb.server.http.selectors import add_filter_fields, parse_filter

routes = Routes("Reading")
_END_OR_CURSOR = {"type": "string", "pattern": f"^(end|{CURSOR_PATTERN})$"}
PROGRESS_S = 15.0
"""The time between two `progress` messages. They keep proxies from closing the connection."""
_WAKE_UPS = 60


@add_filter_fields
class FollowQuery(Reading):
    """The query of a follower."""

    after: Annotated[
        Number | Annotated[str, rule(anyOf=[_END_OR_CURSOR, TIME_TEXT])],
        doc("Begin after this position, cursor or past time. `end`: send only new events."),
    ] = 0
    hidden: Annotated[
        bool | None,
        doc(
            "Whether deleted, truncated and expired events are sent. By default, a follower that "
            "does not resume leaves out those stored before it began."
        ),
    ] = None
    format: Format = "json"


class FollowHeaders(Strict):
    """The header with which a client resumes."""

    last: Annotated[
        CursorText | None, doc("The `id` of the last message received. It overrides `after`.")
    ] = msgspec.field(default=None, name="Last-Event-ID")


class Progress(msgspec.Struct):
    """The data of the messages `caught_up` and `progress`."""

    position: Annotated[int, doc("Every selected event up to this position has been sent.")]
    cursor: str


@routes.add(
    "GET",
    f"{STORE}/follow",
    right="read",
    answers={EVENT_STREAM: (Event, CloudEvent, Progress, Problem)},
    answer_headers=WARNINGS_HEADER,
    errors=[e.InvalidSelector],
)
async def follow(request: Request, query: FollowQuery, headers: FollowHeaders) -> Response:
    """Receive existing and new events as server-sent events.

    Each event is an unnamed message whose `id` is its cursor. The message `caught_up` is sent once,
    after the existing events. `progress` is sent every 15 seconds. Both have an `id`, too. The
    message `problem` ends the stream; if it is `retryable`, reconnect with `Last-Event-ID`. A node
    also sends it when it is cut off from its cluster, or when its disk has stalled.
    """
    start = query.after
    after: int | datetime | Cursor | Literal["end"]
    if isinstance(start, int):
        after = start
    else:
        after = "end" if start == "end" else decode_start(start)
    if headers.last:
        after = Cursor.parse(headers.last)
    store = await request.handle.backend(request.store_id)
    if query.consistency == "linearizable":  # a follower's own queries are not linearizable
        async with request.handle.health.cancel_on_outage():
            await store.catch_up(query.timeout or store.timeout_s)
    await request.ask(q.Head())  # a cursor must not be compared with an outdated cached store
    follower = request.store.follow(parse_filter(query), after=after, hidden=query.hidden)
    await follower.__aenter__()  # before the response, so that an early error sets the status
    if request.scope["method"] == "HEAD":  # the messages, which close the follower, never begin
        await follower.__aexit__(None, None, None)
    return StreamedResponse(_stream_messages(request, follower, query.format), EVENT_STREAM)


async def _stream_messages(
    request: Request, follower: AsyncFollower, form: Format
) -> AsyncGenerator[bytes]:
    now = time.monotonic
    started_at = now()
    has_caught_up, progress_at = False, _plan_progress()
    unsent: list[bytes] = []
    try:
        async with follower:
            while True:
                if not has_caught_up and follower.caught_up:
                    has_caught_up = True
                    yield _encode_progress("caught_up", follower)
                if now() >= progress_at:
                    progress_at = _plan_progress()
                    yield _encode_progress("progress", follower)
                wait_s = progress_at - now() if has_caught_up else CATCHING_UP_S
                async with request.handle.health.cancel_on_outage(started_at):
                    await fetch_batch(
                        follower, wait_s, lambda event: unsent.append(_encode_message(event, form))
                    )
                if unsent:
                    yield b"".join(unsent)
                    unsent.clear()
                    await request.handle.yield_to_others()
    except Exception as error:  # noqa: BLE001  (the status is already sent)
        yield b"".join(unsent) + encode_sse("problem", to_problem(error))


def _plan_progress() -> float:
    """Return the time of the next `progress`. It is rounded, so that streams share a wake-up."""
    due = time.monotonic() + PROGRESS_S
    return due - due % (PROGRESS_S / _WAKE_UPS)


def _encode_message(event: RecordedEvent, form: Format) -> bytes:
    data = to_one_line(encode_event(event, form))
    return b"id: %b\ndata: %b\n\n" % (str(event.cursor).encode(), data)


def _encode_progress(name: str, follower: AsyncFollower) -> bytes:
    cursor = str(follower.cursor)
    return encode_sse(name, Progress(follower.position, cursor), cursor)
