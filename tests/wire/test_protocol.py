"""Clients and servers of other versions: recorded messages, and messages that mean nothing."""

import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Any

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect
from websockets.sync.server import serve

import pyesdb
from pyesdb.model.calls import administration as a
from pyesdb.model.calls import queries as q
from pyesdb.model.commands import append_events, stream_append
from pyesdb.model.events import new_events
from pyesdb.wire import codec
from pyesdb.wire import messages as m
from tests.support.earlier_catalogs import catalogs_beginning_after
from tests.support.server.recorded import PLACE, Recorded, conversation
from tests.support.server.tools import serving

VERSIONS = sorted(PLACE.glob("*.json"))
decode, encode = msgspec.msgpack.decode, msgspec.msgpack.encode


@pytest.fixture(params=VERSIONS, ids=lambda path: path.stem)
def recorded(request: pytest.FixtureRequest) -> Recorded:
    return Recorded(request.param)


def test_the_current_protocol_version_has_a_golden_recording() -> None:
    assert str(m.PROTOCOL) in [path.stem for path in VERSIONS]


# -- a recorded client with this server


def answers(recorded: Recorded) -> dict[int, list[Any]]:
    """The last message for each call."""
    found = [message for data in recorded.down for message in decode(data)]
    return {message[1]: message for message in found if message[0] in ("answer", "failed")}


def alike(old: Any, new: Any) -> bool:
    """Whether a recorded client finds in `new` what it knows. New fields may follow."""
    match old, new:
        case (list(), list()):
            return len(old) <= len(new) and all(map(alike, old, new, strict=False))
        case (dict(), dict()):
            return all(name in new and alike(value, new[name]) for name, value in old.items())
        case (bytes(), bytes()) if len(old) == len(new) == 16:  # an id
            return True
        case (int(), int()) if old > 1 << 40:  # a time
            return new > 1 << 40
        case (datetime(), datetime()) | (float(), float()) | (str(), str()):
            return True
        case _:
            return bool(old == new)


def value_of(message: list[Any]) -> Any:
    """The content of an answer, or the code of an error."""
    if message[0] == "failed":
        return message[2]
    value = decode(message[2]) if message[2] else None
    match value:
        case {"bytes": int(freed), "held_by": _}:  # of a scavenge; it depends on the file's format
            # the recorded answer has `kept_by_trash`, which no supported client reads
            return {"kept_by_trash": False} | value | {"bytes": freed > 0}
        case [events, {"defers": _} as poll]:  # no supported client reads this field either
            return [events, {name: poll[name] for name in poll if name != "defers"}]
        case _:
            return value


@pytest.fixture
def recorded_incarnations() -> Iterator[None]:
    """The recorded calls name the incarnations of a catalog that begins at position 1."""
    with catalogs_beginning_after(0):
        yield


@pytest.mark.usefixtures("recorded_incarnations")
def test_a_recorded_client_is_answered_as_before(recorded: Recorded, database: Any) -> None:
    wanted = answers(recorded)
    found: dict[int, Any] = {}
    with (
        serving(database, open_to_all=True) as server,
        connect(f"ws://127.0.0.1:{server.port}/connect", compression=None) as socket,
    ):
        for data in recorded.up:
            socket.send(data)
            calls = {message[1] for message in decode(data) if message[0] == "call"}
            while not calls <= found.keys():
                for message in decode(socket.recv()):
                    if message[0] in ("answer", "failed"):
                        found[message[1]] = message
    assert found.keys() == wanted.keys()
    for number, message in wanted.items():
        assert alike(value_of(message), value_of(found[number])), number
    assert database.store().stats().streams == 1
    assert "acme" in database.list_stores()


# -- this client with a recorded server


def kind_of(call: list[Any]) -> tuple[str, str]:
    """What a call asks for: a query of some type, a command of some name."""
    body = decode(call[6]) if call[6] else None
    named = body if isinstance(body, dict) else {}
    return call[2], str(named.get("type") or named.get("command") or "")


@contextmanager
def recorded_server(recorded: Recorded) -> Iterator[str]:
    """Answers each call with what the recorded server has answered to the call of the same kind."""
    said = answers(recorded)
    kept: dict[tuple[str, str], list[list[Any]]] = defaultdict(list)
    for data in recorded.up:
        for message in decode(data):
            if message[0] == "call":
                kept[kind_of(message)].append(said[message[1]])
    welcome = recorded.down[0]

    def answer(socket: Any) -> None:
        for data in socket:
            for message in decode(data):
                if message[0] == "hello":
                    socket.send(welcome)
                elif message[0] == "call":
                    known = kept[kind_of(message)]
                    found = known.pop(0) if len(known) > 1 else known[0]
                    socket.send(encode([[found[0], message[1], *found[2:]]]))

    def answer_until_closed(socket: Any) -> None:
        with suppress(ConnectionClosed):  # this thread would log the error during a later test
            answer(socket)

    with serve(answer_until_closed, "127.0.0.1", 0, compression=None) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"pyesdb://127.0.0.1:{server.socket.getsockname()[1]}"
        server.shutdown()
        thread.join()


def announce_version(recorded: Recorded, version: str) -> None:
    [welcome] = decode(recorded.down[0])
    welcome[2] = version
    recorded.down[0] = encode([welcome])


@pytest.mark.parametrize("version", ["0.1.0", "0.6.0", "0.6.12"])
def test_an_unsupported_server_is_refused(recorded: Recorded, version: str) -> None:
    announce_version(recorded, version)
    with recorded_server(recorded) as url, pytest.raises(pyesdb.NewerFormat, match=version):
        pyesdb.open(url).close()


@pytest.mark.parametrize("version", ["0.7.0", "0.10.0", "0.60.0", "1.0.0", "unknown"])
def test_a_recorded_server_is_understood_as_before(recorded: Recorded, version: str) -> None:
    announce_version(recorded, version)
    with recorded_server(recorded) as url, pyesdb.open(url) as db:
        assert conversation(db) == recorded.said


# -- bytes that mean nothing

LEAVES = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats(allow_nan=False)
TEXTS = st.sampled_from(
    ["call", "hello", "cancel", "answer", "failed", "query", "command", "type", "ReadAll", "append"]
)
VALUES = st.recursive(
    LEAVES | TEXTS | st.text(max_size=5) | st.binary(max_size=20),
    lambda inner: st.lists(inner, max_size=9) | st.dictionaries(TEXTS, inner, max_size=5),
    max_leaves=25,
)
BYTES = st.binary(max_size=200) | VALUES.map(encode)


@pytest.mark.slow
@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(BYTES)
def test_no_bytes_break_a_decoder(data: bytes) -> None:
    """Each is a value of its type, or refused."""
    for decoder in (m.decode_client_messages, m.from_server):
        try:
            assert isinstance(decoder(data), list)
        except msgspec.MsgspecError, ValueError, RecursionError:
            pass
    decoders = codec.decode_command, codec.decode_outcome, codec.decode_query
    for decoder in (*decoders, codec.decode_request, codec.decode_job):
        try:
            assert isinstance(decoder(data), msgspec.Struct)
        except pyesdb.RequestError:
            pass
    origin = codec.Origin("s", 1)
    for asked in (q.ReadAll(), q.Head(), q.Subscriptions(), a.ListTrash(), a.Verify()):
        try:
            codec.decode_answer(asked, data, origin)
        except pyesdb.RequestError:
            pass


@pytest.mark.slow
@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(BYTES, max_size=3), st.integers(0, 10))
def test_a_command_round_trips_through_the_codec(texts: list[bytes], count: int) -> None:
    """What is encoded is decoded as it was, whatever its events have."""
    events = new_events([pyesdb.NewEvent("E", data) for data in [*texts, b"x" * count]])
    command = append_events(b"1" * 16, [stream_append("s", -2, events)], None, many=False)
    assert codec.decode_command(m.encode(command)) == command


def test_a_malformed_message_ends_only_its_connection(database: Any) -> None:
    with serving(database, open_to_all=True) as server, pyesdb.open(server.url()) as db:
        for data in (b"", b"\xc1", b"x" * 100, encode([["call", 1]]), encode([["call"] * 9])):
            with connect(f"ws://127.0.0.1:{server.port}/connect", compression=None) as socket:
                socket.send(data)
                assert decode(socket.recv())[0][:3] == ["failed", 0, "request_error"]
                with pytest.raises(ConnectionClosed):
                    socket.recv()
        assert db.store().append("s", pyesdb.NewEvent("E")).version == 0
