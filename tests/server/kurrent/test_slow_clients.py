"""The server waits for clients that read slowly, are busy, or announce their end."""

from typing import Any

import pytest

from pyesdb import NewEvent
from tests.support.kurrent import raw as h2
from tests.support.kurrent.raw import GOSSIP, STREAMS, RawClient, frame, framed, messages, proposed
from tests.support.kurrent.server import KurrentServer, official
from tests.support.programs import library

pytestmark = pytest.mark.slow
official()
m = messages()
READ, BATCH = STREAMS + "Read", STREAMS + "BatchAppend"
STREAM, CATEGORY = {"stream": {"name": "a-1"}}, {"stream": {"name": "$ce-a"}}


def batch() -> bytes:
    head = {"correlation": {"halves": {"low": 1}}, "target": STREAM}
    return framed(m.BatchRequest(**head, events=[proposed()], is_final=True))


def start_read(raw: RawClient, **options: Any) -> int:
    options = {"count": 2**63, "resolve_links": True, **options}
    return raw.start(READ, framed(m.ReadRequest(options=options)))


def received(raw: RawClient, call: int, count: int) -> list[int | str]:
    """Wait for responses. Return the position of each event, and the kind of any other response."""
    response, kind = raw.responses[call], library("kurrentdbclient.protos.v1.streams_pb2").ReadResp
    while len(list(response.messages())) < count and not response.is_over:
        raw.read()
    return [
        answer.event.commit_position if answer.HasField("event") else answer.WhichOneof("content")
        for answer in map(kind.FromString, response.messages())
    ]


def test_paused_readers_continue_with_the_next_event(
    open_server: KurrentServer, native: Any
) -> None:
    every, live = [*range(1, 31)], {"subscribe": m.Flag()}
    reads: list[tuple[dict[str, Any], list[Any]]] = [
        ({"stream": STREAM}, every),
        ({"stream": STREAM, "count": 4}, every[:4]),
        ({"stream": STREAM | {"end": {}}, "backwards": True, "count": 20}, every[:9:-1]),
        ({"stream": STREAM | {"revision": 3}, "backwards": True}, [4, 3, 2, 1]),
        ({"stream": CATEGORY}, every),
        ({"stream": CATEGORY | {"end": {}}, "backwards": True}, every[::-1]),
        ({"all": {}, "count": 21}, [0, *every[:20]]),
        ({"all": {"position": {"commit": 27}}}, every[26:]),
        ({"all": {"end": {}}, "backwards": True}, [*every[::-1], 0]),
        ({"all": {}, "filter": {"type": {"regex": "0$"}}, "count": 10}, every[:20:2]),
        ({"stream": STREAM, **live}, ["confirmation", *every, "caught_up"]),
        ({"stream": CATEGORY, **live}, ["confirmation", *every, "caught_up"]),
        ({"all": {}, **live}, ["confirmation", 0, *every, "caught_up"]),
    ]
    with RawClient(open_server, native.id) as raw:
        expected: dict[int, list[Any]] = {}
        for source in {"stream": STREAM | {"end": {}}}, {"all": {"end": m.Flag()}}:
            call = start_read(raw, **source, **live)
            expected[call] = [*received(raw, call, 2), *every]
        native.append("a-1", [NewEvent(f"T{n % 2}", bytes(20_000)) for n in range(30)])
        expected |= {start_read(raw, **options): responses for options, responses in reads}
        while not all(raw.responses[call].headers for call in expected):
            raw.read()
        # Gossip ends after the same stall that pauses a reader.
        assert "too slow" in raw.call(GOSSIP).status[1]
        raw.open_windows(*expected)
        for call, responses in expected.items():
            if "confirmation" not in responses:
                assert raw.response(call).status == (0, "")
            assert received(raw, call, len(responses)) == responses


def test_a_paused_read_returns_the_events_that_existed_when_it_began(
    open_server: KurrentServer, native: Any
) -> None:
    every = [*range(1, 901)]  # several pages
    native.append("a-1", [NewEvent("T", bytes(1000)) for _ in every])
    with RawClient(open_server, native.id) as raw:
        expected: dict[int, list[Any]] = {
            start_read(raw, stream=STREAM): every,
            start_read(raw, stream=STREAM, count=850): every[:850],
            start_read(raw, all={}): [0, *every],
            start_read(raw, all={}, count=851): [0, *every[:850]],
        }
        subscription = start_read(raw, stream=STREAM, subscribe=m.Flag())
        while not all(response.headers for response in raw.responses.values()):
            raw.read()
        assert "too slow" in raw.call(GOSSIP).status[1]
        native.append("a-1", NewEvent("Later"))
        native.truncate_stream("a-1", before_version=800)
        raw.open_windows(*expected, subscription)
        for call, responses in expected.items():
            assert raw.response(call).status == (0, "")
            assert received(raw, call, len(responses)) == responses
        assert received(raw, subscription, 903) == ["confirmation", *every, "caught_up", 901]


@pytest.mark.parametrize("cut", [0, 4, 12])
def test_open_calls_continue_after_the_goaway_of_a_client(
    open_server: KurrentServer, native: Any, cut: int
) -> None:
    with RawClient(open_server, native.id) as raw:
        appends = raw.start(BATCH, end=False)
        subscription, head = raw.head(READ)
        request = framed(m.ReadRequest(options={"stream": STREAM, "subscribe": {}}))
        goaway = frame(h2.GOAWAY, 0, 0, bytes(8) + b"debug data")
        raw.write(head + frame(h2.DATA, h2.END_STREAM, subscription, request) + goaway[:cut])
        received(raw, subscription, 2)
        raw.write(goaway[cut:])
        raw.send(appends, batch(), end=True)
        assert raw.response(appends).status == (0, "")
        assert received(raw, subscription, 3) == ["confirmation", "caught_up", 1]


@pytest.mark.long
def test_a_connection_stays_open_between_discovery_and_its_first_append(
    open_server: KurrentServer, native: Any
) -> None:
    with RawClient(open_server, native.id) as busy:
        assert busy.call(GOSSIP).status == (0, "")
        with RawClient(open_server, native.id) as unused:
            unused.wait_until_closed()
        assert unused.last_streams[0] == 2**31 - 1  # this GOAWAY has refused no call
        assert (busy.call(BATCH, batch()).status, busy.goaway) == ((0, ""), None)
