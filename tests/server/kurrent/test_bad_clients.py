"""Malformed input, floods and stalled readers are refused, and other clients do not notice."""

import gzip
import random
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Event
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.kurrent import raw as h2
from tests.support.kurrent.raw import GOSSIP, STREAMS, RawClient, frame, framed, messages, proposed
from tests.support.kurrent.server import KurrentServer, event, kurrent_server, new_store, official

pytestmark = pytest.mark.slow

kurrent = official()
m = messages()
READ, APPEND, BATCH = (STREAMS + method for method in ("Read", "Append", "BatchAppend"))
V2 = "/kurrentdb.protocol.v2.streams.StreamsService/"
INVALID, DEADLINE, EXHAUSTED, ABORTED, UNIMPLEMENTED, INTERNAL = 3, 4, 8, 10, 12, 13
UNAUTHENTICATED = 16
PROTOCOL_ERROR, FRAME_SIZE_ERROR = 1, 6
MEMORY_BYTES_MAX = 400 << 20
CPU_MAX_S = 10.0
"""For one test, including the calls of its neighbour."""
Connect = Callable[..., RawClient]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KurrentServer]:
    with kurrent_server(tmp_path_factory.mktemp("bad-clients"), tls=True) as found:
        yield found


@pytest.fixture
def store(server: KurrentServer) -> Iterator[pyesdb.Store]:
    with server.open() as db:
        yield new_store(db)


@pytest.fixture
def connect(server: KurrentServer, store: pyesdb.Store) -> Iterator[Connect]:
    """Connects the bad client. Meanwhile a neighbour with another token must get its answers."""
    with server.open() as db:
        token = operations.add_token(db, store.id, stores=[store.id], may=["manage"])
    clients: list[RawClient] = []
    is_over, cpu_before = Event(), server.cpu_s()

    def connect(token: str = token) -> RawClient:
        clients.append(RawClient(server, store.id, token))
        return clients[-1]

    def be_neighbour() -> None:
        with server.client() as client:
            for _ in iter(lambda: is_over.wait(0.05), True):
                client.append_to_stream(
                    "n", current_version=kurrent.StreamState.ANY, events=event()
                )
            client.get_commit_position()

    with ThreadPoolExecutor(1) as pool:
        neighbour = pool.submit(be_neighbour)
        yield connect
        is_over.set()
        for client in clients:
            client.socket.close()
        neighbour.result()
    assert server.resident_bytes() < MEMORY_BYTES_MAX
    assert server.cpu_s() - cpu_before < CPU_MAX_S


def read_of(**options: Any) -> bytes:
    return framed(m.ReadRequest(options={"count": 2**63, **options}))


def append_of(*events: bytes) -> list[bytes]:
    requests = [m.AppendRequest(target={"stream": {"name": "a"}})]
    return [r.SerializeToString() for r in (*requests, *(m.AppendRequest(event=e) for e in events))]


def batch_of(number: int, *events: bytes, is_final: bool = True, **target: Any) -> bytes:
    correlation, target = {"halves": {"low": number}}, {"stream": {"name": "a"}, **target}
    return framed(
        m.BatchRequest(correlation=correlation, target=target, events=events, is_final=is_final)
    )


def admitted(raw: RawClient) -> RawClient:
    assert raw.call(READ, read_of(all={})).status == (0, "")
    return raw


BAD_FRAMES = {
    "data on stream 0": frame(h2.DATA, 0, 0, b"x"),
    "undecodable headers": frame(h2.HEADERS, h2.END_HEADERS, 101, b"\xff" * 20),
    "a server's stream": frame(h2.HEADERS, h2.END_HEADERS, 100, b"\x83"),
    "a short ping": frame(h2.PING, 0, 0, b"x"),
    "a window overflow": frame(h2.WINDOW_UPDATE, 0, 0, (2**31 - 1).to_bytes(4)),
    "an invalid setting": frame(h2.SETTINGS, 0, 0, b"\x00\x05\x00\x00\x00\x01"),
    "a lone continuation": frame(h2.CONTINUATION, h2.END_HEADERS, 101),
    "headers that expand": frame(
        h2.HEADERS, h2.END_HEADERS, 101, b"\x40\x01a\x7f\x81\x1e" + b"x" * 3968 + b"\xbe" * 10_000
    ),
}


@pytest.mark.parametrize("name", BAD_FRAMES)
def test_a_malformed_frame_ends_its_connection(connect: Connect, name: str) -> None:
    raw = admitted(connect())
    raw.write(BAD_FRAMES[name])
    raw.wait_until_refused()
    assert raw.goaway in (PROTOCOL_ERROR, None)


def reset_call(raw: RawClient) -> bytes:
    stream, head = raw.head(READ)
    return head + frame(h2.RESET, 0, stream, (8).to_bytes(4))


FLOODS: dict[str, Callable[[RawClient], bytes]] = {
    "resets": reset_call,
    "pings": lambda _: frame(h2.PING, 0, 0, bytes(8)),
    "settings": lambda _: frame(h2.SETTINGS, 0, 0),
    "windows": lambda _: frame(h2.WINDOW_UPDATE, 0, 0, (1).to_bytes(4)),
    "priorities": lambda _: frame(h2.PRIORITY, 0, 1, bytes(5)),
    "unknown frames": lambda _: frame(99, 0, 0),
    "resets of closed streams": lambda _: frame(h2.RESET, 0, 1, bytes(4)),
    "open calls": lambda raw: raw.head(READ)[1],
    "unknown methods": lambda raw: raw.head("/x")[1],
}


@pytest.mark.parametrize("has_token", [False, True])
@pytest.mark.parametrize("name", FLOODS)
def test_a_flood_ends_its_connection(connect: Connect, name: str, has_token: bool) -> None:
    raw = admitted(connect()) if has_token else connect("")
    for _ in range(100):
        if not raw.write(b"".join(FLOODS[name](raw) for _ in range(100))):
            break
    raw.wait_until_refused()


@pytest.mark.parametrize(
    "start",
    [b"\xff\xff\xff\x00\x00\x00\x00\x00\x01", frame(h2.HEADERS, 0, 101, b"\x83")],
    ids=["frame", "headers"],
)
def test_an_endless_frame_or_header_block_is_not_buffered(connect: Connect, start: bytes) -> None:
    raw = admitted(connect())
    raw.write(start + frame(h2.CONTINUATION, 0, 101, bytes(16_000)) * 10)
    raw.wait_until_refused()
    assert raw.goaway in (FRAME_SIZE_ERROR, None)


def test_a_busy_client_does_not_count_as_a_flood(connect: Connect) -> None:
    raw = admitted(connect())
    reaction = frame(h2.PING, 0, 0, bytes(8)) + frame(h2.WINDOW_UPDATE, 0, 0, (32).to_bytes(4)) * 5
    for _ in range(11):
        streams = [raw.start(READ, read_of(stream={"stream": {"name": "a"}})) for _ in range(100)]
        raw.write(reaction * len(streams))
        assert {raw.response(stream).status for stream in streams} == {(0, "")}


def test_many_calls_at_the_start_of_a_connection_do_not_count_as_a_flood(connect: Connect) -> None:
    raw, read = connect(), read_of(stream={"stream": {"name": "a"}})
    heads = [raw.head(READ) for _ in range(400)]
    raw.write(b"".join(head + frame(h2.DATA, h2.END_STREAM, n, read) for n, head in heads))
    assert {raw.response(stream).status for stream, _ in heads} == {(0, "")}


def test_data_for_a_call_that_has_ended_does_not_count_as_a_flood(connect: Connect) -> None:
    raw = admitted(connect())
    stream = raw.start(READ, b"\0\xff\xff\xff\xff", end=False)
    assert raw.response(stream).status[0] == EXHAUSTED
    raw.write(frame(h2.DATA, 0, stream, bytes(16_000)) * 50)  # it was already on its way
    admitted(raw)


def test_a_malformed_call_gets_a_status_and_its_connection_continues(connect: Connect) -> None:
    raw = connect()
    for body, headers, code in [
        (b"", {}, INVALID),
        (framed(b""), {}, INVALID),
        (framed(b"\xff\xff\xff"), {}, INVALID),
        (framed(b"\x0a\x07\x0a\x05\x0a\x03\x1a\x01\xff"), {}, INVALID),  # a name that is no UTF-8
        (read_of(all={}, subscribe={}, backwards=True), {}, INVALID),
        (read_of(all={})[:-1], {}, INTERNAL),
        (b"\0\xff\xff\xff\xff", {}, EXHAUSTED),
        (framed(b"x", flag=1), {}, UNIMPLEMENTED),
        (framed(b"x", flag=1), {"grpc-encoding": "gzip"}, INTERNAL),
        (read_of(all={}), {"grpc-timeout": "soon"}, INVALID),
        (read_of(all={}, subscribe={}), {"grpc-timeout": "20m"}, DEADLINE),
        (read_of(all={}), {":path": "/\r\nx: y"}, UNIMPLEMENTED),
    ]:
        assert raw.call(READ, body, headers).status[0] == code, (body, headers)
    assert raw.call(GOSSIP, headers={":authority": "[:x"}).status[0] == INVALID
    assert raw.call("/health/live", headers={":method": "GET"}).headers == {":status": "415"}
    admitted(raw)


def test_damaged_messages_cause_no_internal_error(connect: Connect) -> None:
    raw, dice = connect(), random.Random(1)
    raw.open_windows()
    record = m.Record(stream="a", schema={"name": "T"}, properties={"p": {"number": 1.5}})
    records, check = [record.SerializeToString()], m.Check(stream={"stream": "b", "expected": -1})
    valid = {
        READ: [read_of(all={"position": {}}, filter={"type": {"regex": "^(?!a)b"}}, count=3)[5:]],
        APPEND: append_of(proposed()),
        BATCH: [batch_of(1, proposed(), revision=3, within={"seconds": 9})[5:]],
        STREAMS + "Delete": [m.DeleteRequest(target={"stream": {"name": "a"}, "revision": 1})],
        V2 + "AppendSession": [m.SessionRequest(stream="a", records=records, expected=-4)],
        V2 + "AppendRecords": [
            m.RecordsRequest(records=records, checks=[check.SerializeToString()])
        ],
    }
    for path, parts in valid.items():
        for _ in range(100):
            last = bytearray(framed(parts[-1])[5:])
            last[dice.randrange(len(last))] = dice.randrange(256)
            body = b"".join(map(framed, [*parts[:-1], bytes(last)]))
            response = raw.call(path, body, {"grpc-timeout": "200m"})
            assert response.status[0] not in (2, INTERNAL), (path, last)
            assert b"thrown by handler" not in response.body


@pytest.mark.parametrize(
    ("name", "compress"), [("gzip", gzip.compress), ("deflate", zlib.compress)]
)
def test_compressed_requests_are_read_up_to_the_limit(
    connect: Connect, store: pyesdb.Store, name: str, compress: Any
) -> None:
    raw, headers = connect(), {"grpc-encoding": name}
    body = b"".join(framed(compress(part), flag=1) for part in append_of(proposed(b"[1]")))
    assert raw.call(APPEND, body, headers).status == (0, "")
    assert [stored.data for stored in store.read("a")] == [b"[1]"]
    bomb = framed(compress(bytes(100 << 20), 1), flag=1)
    assert raw.call(BATCH, bomb, headers).status[0] == EXHAUSTED


def test_a_message_with_too_many_empty_parts_is_refused(connect: Connect) -> None:
    raw = connect()
    for size in (5 << 20, 16 << 20):
        message = batch_of(1)[5:] + b"\x1a\x00" * (size // 2 - 100)
        (answer,) = raw.call(BATCH, framed(message)).messages()
        assert m.BatchResponse.FromString(answer).error.code == INVALID
        records = framed(b"\x0a\x00" * (size // 2 - 100))
        assert raw.call(V2 + "AppendRecords", records).status[0] == ABORTED


def test_an_error_of_one_batch_does_not_end_the_call(connect: Connect, store: pyesdb.Store) -> None:
    batches = [
        batch_of(0, proposed(b"0"), is_final=False),
        batch_of(1, proposed(), revision=7),
        batch_of(2, b"\xff"),
        batch_of(3, proposed(), until={"seconds": 1}),
        batch_of(0, proposed(b"1")),
        *(batch_of(n, proposed(b"%d" % (n - 2)), revision=n - 3) for n in range(4, 400)),
    ]
    raw = connect()
    raw.open_windows()
    response = raw.call(BATCH, b"".join(batches))
    answers = [m.BatchResponse.FromString(data) for data in response.messages()]
    refused = {a.correlation.halves.low: a.error for a in answers if a.HasField("error")}
    assert {number: (e.code, len(e.details)) for number, e in refused.items()} == {
        1: (6, 1),
        2: (INVALID, 1),
        3: (DEADLINE, 1),
    }
    assert (len(answers), response.status) == (400, (0, ""))
    assert [stored.json() for stored in store.read("a")] == list(range(398))


def test_small_batches_do_not_overtake_large_ones(connect: Connect, store: pyesdb.Store) -> None:
    padded = [b"%d" % n + b" " * (0 if n % 3 else 50_000) for n in range(30)]
    batches = [batch_of(n, proposed(data)) for n, data in enumerate(padded)]
    raw = connect()
    raw.open_windows()
    assert raw.call(BATCH, b"".join(batches)).status == (0, "")
    assert [stored.json() for stored in store.read("a")] == list(range(30))


def test_unfinished_requests_cannot_fill_the_memory(connect: Connect) -> None:
    raw, start = connect(), b"\0" + (16 << 20).to_bytes(4) + bytes(15 << 20)
    streams = [raw.start(BATCH, start, end=False) for _ in range(10)]
    while not any(raw.responses[stream].is_over for stream in streams):
        raw.read()
    assert {r.status[0] for r in raw.responses.values() if r.is_over} == {EXHAUSTED}
    batches = b"".join(batch_of(number, is_final=False) for number in range(100))
    for stream in streams:
        raw.write(frame(h2.RESET, 0, stream, bytes(4)))
    assert "unfinished batches" in raw.call(BATCH, batches).status[1]


def test_calls_that_need_no_token_cannot_fill_the_memory(connect: Connect) -> None:
    raw = connect()
    assert raw.call(READ, read_of(all={})).status[0] == 0
    raw.write(frame(h2.SETTINGS, 0, 0, (4).to_bytes(2) + bytes(4)))  # no room for any response
    streams = [raw.start(GOSSIP, bytes(1 << 20), end=False) for _ in range(3)]
    assert {raw.response(stream).status[0] for stream in streams} == {EXHAUSTED}
    assert raw.call(GOSSIP).status[0] == ABORTED


def test_one_byte_past_the_first_window_ends_the_connection(connect: Connect) -> None:
    """The server answers a request that is not gRPC without a reset, so its data still counts."""
    raw = connect("")
    stream = raw.start(BATCH, headers={"content-type": "text/plain"}, end=False)
    raw.write(frame(h2.DATA, 0, stream, bytes(65_535 // 5)) * 5)
    assert raw.call(BATCH).status[0] == UNAUTHENTICATED
    raw.write(frame(h2.DATA, 0, stream, b"x"))
    raw.wait_until_refused()
    assert raw.goaway == PROTOCOL_ERROR


def test_a_client_without_a_token_cannot_send_more_than_the_first_window(connect: Connect) -> None:
    """Once its call is refused, its data is dropped unread, and the flood limit ends it."""
    admitted, raw = connect(), connect("")
    assert admitted.call(READ, read_of(all={})).status[0] == 0
    assert raw.call(BATCH).status[0] == UNAUTHENTICATED
    assert raw.window == 65_535 < admitted.window
    stream, head = raw.head(BATCH)
    raw.write(head + frame(h2.DATA, 0, stream, bytes(16_000)) * 120)
    raw.wait_until_refused()


def test_stalled_readers_stay_connected_and_use_bounded_memory(
    connect: Connect, store: pyesdb.Store
) -> None:
    for _ in range(5):
        store.append("a", [NewEvent("Large", bytes(100_000)) for _ in range(20)])
    crowd = connect()
    calls = [crowd.start(READ, read_of(stream={"stream": {"name": "a"}})) for _ in range(100)]
    while not all(response.headers for response in crowd.responses.values()):
        crowd.read()
    assert connect().call(BATCH, batch_of(1, proposed())).status == (0, "")
    crowd.open_windows(calls[0])
    assert len(list(crowd.response(calls[0]).messages())) >= 100
    assert [call for call in calls if crowd.responses[call].is_over] == calls[:1]


def test_stalled_readers_are_ended_when_their_token_has_too_many_unread_bytes(
    connect: Connect, store: pyesdb.Store
) -> None:
    store.append("a", NewEvent("Large", bytes(1_000_000)))
    crowd = connect()
    for _ in range(100):
        crowd.start(READ, read_of(stream={"stream": {"name": "a"}}))
    while not any(r.is_over for r in crowd.responses.values()):
        crowd.read()
    assert {r.status[0] for r in crowd.responses.values() if r.is_over} == {ABORTED}


def test_pathological_regular_expressions_are_fast_or_refused(
    connect: Connect, store: pyesdb.Store
) -> None:
    store.append_many([pyesdb.Append(f"{'a' * 500}!{n}", NewEvent("E")) for n in range(200)])
    raw = connect()

    def status(regex: str) -> int:
        return raw.call(READ, read_of(all={}, filter={"stream": {"regex": regex}})).status[0]

    for harmless in ("^(a+)+$", "(a|aa)*b", "^(?!(a*)*!)a", "(.*a){200}b"):
        assert status(harmless) == 0
    for refused in ("(a{1000}){1000}", r"\pL{1000}", "a" * 20_000, "(" * 8000, "^(?!a)" * 9):
        assert status(refused) == INVALID
    for slow_to_compile in ("(?i)" + r"\PL" * 5000, "(a{1,1000})" * 1400):
        request = read_of(all={}, filter={"type": {"regex": slow_to_compile}})
        assert "Use a simpler one" in raw.call(READ, request).status[1]


@pytest.mark.long
def test_a_client_that_answers_no_ping_is_disconnected(connect: Connect) -> None:
    raw, unused = connect(), connect("")
    raw.start(READ, read_of(all={}, subscribe={}))
    began = time.monotonic()
    unused.wait_until_closed()
    raw.wait_until_closed()
    assert (unused.goaway, raw.pings > 0, time.monotonic() - began > 55) == (0, True, True)
