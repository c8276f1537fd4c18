"""Calls that arrive in one message are checked together, and each gets its own answer."""

from typing import Any

import pytest
from msgspec.structs import replace

from pyesdb import NewEvent, operations
from pyesdb.model import commands as c
from pyesdb.wire import messages as m
from tests.support.server.direct import append_command
from tests.support.server.raw_client import HELLO, raw
from tests.support.server.tools import Serving


def exchange(socket: Any, calls: list[m.Call]) -> list[str]:
    """Send calls as one message. Returns the error code of each, or "" for an answer."""
    socket.send(m.frame([m.encode(call) for call in calls]))
    codes: dict[int, str] = {}
    while len(codes) < len(calls):
        for message in m.from_server(socket.recv(30)):
            if not isinstance(message, m.Welcome):
                codes[message.n] = getattr(message, "code", "")
    return [codes[call.n] for call in calls]


def test_a_wrong_call_among_appends_fails_alone(database: Any, server: Serving) -> None:
    token = operations.add_token(database, "shop", stores=["default"], may=["write"])
    database.store().append("first", NewEvent("E"))
    incarnation = database._backend.node.runtime("default").incarnation

    def call(command: Any, store: str = "default", of: int = incarnation) -> m.Call:
        return m.Call(0, "command", store, of, 60_000, m.encode(command))

    backdated = c.append_events(bytes(16), append_command("x").appends, many=True, created=(1,))
    wrong = [
        (call(backdated), "access_denied"),
        (call(append_command("x"), "other"), "access_denied"),
        (call(append_command("x"), of=incarnation + 1), "store_removed"),
        (call(c.with_digest(c.TruncateStream, bytes(16), "first", 1)), "access_denied"),
        (call(append_command("$x")), "invalid_stream_name"),
        (call(replace(append_command("x"), digest=bytes(16))), "request_error"),
        (call("no command"), "request_error"),
    ]
    calls, expected = [], []
    for number, (sent, code) in enumerate(wrong):
        calls += [call(append_command(f"{number}{letter}")) for letter in "ab"] + [sent]
        expected += ["", "", code]
    with raw(server, token) as socket:
        socket.send(m.frame([HELLO]))
        assert exchange(socket, [m.Call(1, "find", "default", None, 60_000)]) == [""]
        assert exchange(socket, [replace(sent, n=n) for n, sent in enumerate(calls, 2)]) == expected
        share = server.sessions[0].caller.client.share
        assert (share.small_calls, share.bytes_in_flight) == (0, 0)
    stored = [f"{number}{letter}" for number in range(len(wrong)) for letter in "ab"]
    assert [event.stream for event in database.store().read_all()] == ["first", *stored]
    appends = server.app.service.shared.meter.calls["append"]
    assert appends.count - appends.failed == len(stored)


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 64, 65, 500])
def test_appends_to_several_stores_keep_their_order(
    database: Any, server: Serving, count: int
) -> None:
    token = operations.add_token(database, "shop", stores=["*"], may=["write"])
    ids = ["a", "b", "c"]
    for id_ in ids:
        database.create_store(id_)
    places = [(id_, database._backend.node.runtime(id_).incarnation) for id_ in ids]
    finds = [m.Call(n, "find", id_, None, 60_000) for n, id_ in enumerate(ids, 1000)]
    bodies = [m.encode(append_command(f"s{n}")) for n in range(count)]
    calls = [m.Call(n + 1, "command", *places[n // 2 % 3], 60_000, b) for n, b in enumerate(bodies)]
    with raw(server, token) as socket:
        socket.send(m.frame([HELLO]))
        assert exchange(socket, finds) == [""] * 3
        assert exchange(socket, calls) == [""] * count
    for at, id_ in enumerate(ids):
        sent = [f"s{n}" for n in range(count) if n // 2 % 3 == at]
        assert [event.stream for event in database.store(id_).read_all()] == sent


def test_a_duplicate_call_number_in_a_message_ends_the_connection(
    database: Any, server: Serving
) -> None:
    token = operations.add_token(database, "shop", stores=["*"], may=["write"])
    find = m.encode(m.Call(1, "find", "default", None, 60_000))
    with raw(server, token) as socket:
        socket.send(m.frame([HELLO, find, find]))
        ends = (x for data in socket for x in m.from_server(data) if getattr(x, "n", 1) == 0)
        assert "has not been answered" in next(ends).message
