"""The work of a connection for one call does not grow with its other open calls."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from pyesdb.model.limits import CLIENT_CALLS_MAX
from tests.support.programs import library

h2_connection = library("h2.connection")
h2_settings = library("h2.settings")
connection = library("pyesdb.server.kurrent.connection")
HEADERS = [
    (":method", "POST"),
    (":scheme", "http"),
    (":authority", "localhost"),
    (":path", "/"),
    ("content-type", "application/grpc"),
]
FIRST_WINDOW_BYTES = 65_535


class Peers:
    """A client that ignores the server's limit, and a connection whose calls wait forever."""

    def __init__(self) -> None:
        self.client = h2_connection.H2Connection()
        self.client.initiate_connection()
        self.client.update_settings({h2_settings.SettingCodes.INITIAL_WINDOW_SIZE: 1 << 20})
        self.transport = Mock()
        self.transport.is_closing.return_value = False
        self.transport.get_extra_info.return_value = None
        self.transport.get_write_buffer_size.return_value = 0
        self.server = connection.Http2Connection(Mock(), Mock(), self._wait, set(), lambda: False)
        self.server.connection_made(self.transport)
        self.deliver()
        self.server.admit(Mock())

    async def _wait(self, _call: object) -> None:
        await asyncio.Event().wait()

    def deliver(self) -> None:
        self.server.data_received(self.client.data_to_send())

    def open(self) -> Any:
        """Return a new call, or None if the server has refused it."""
        stream = self.client.get_next_available_stream_id()
        self.client.send_headers(stream, HEADERS, end_stream=True)
        self.deliver()
        call, _task = self.server.calls.get(stream, (None, None))
        return call

    def answer(self, call: Any) -> None:
        self.server.end_call(call, [(b":status", b"200")])


def test_calls_at_the_limit_seldom_visit_the_open_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    count = Mock(wraps=h2_connection.H2Connection.open_inbound_streams.fget)

    async def replace_calls() -> None:
        peers = Peers()
        calls = [peers.open() for _ in range(CLIENT_CALLS_MAX)]
        monkeypatch.setattr(h2_connection.H2Connection, "open_inbound_streams", property(count))
        for call in calls[:500]:
            peers.answer(call)
            assert peers.open() is not None

    asyncio.run(replace_calls())
    assert 0 < count.call_count < 5


def test_an_answer_makes_room_for_only_one_call() -> None:
    async def exceed_limit() -> None:
        peers = Peers()
        calls = [peers.open() for _ in range(CLIENT_CALLS_MAX)]
        for call in calls[:3]:
            peers.answer(call)
            assert peers.open() is not None
        peers.transport.close.assert_not_called()
        assert peers.open() is None
        peers.transport.close.assert_called_once()

    asyncio.run(exceed_limit())


def test_a_larger_window_wakes_only_the_calls_that_wait_to_send() -> None:
    async def enlarge_window() -> list[int]:
        peers = Peers()
        calls = [peers.open() for _ in range(4)]
        for call in calls:
            call.wake_sender = Mock()
        _queued, waiting, answered, cancelled = calls
        for call in waiting, answered, cancelled:
            peers.server.send_headers(call, [(b":status", b"200")])
            peers.server.send_data(call, memoryview(bytes(FIRST_WINDOW_BYTES + 1)))
        peers.server.end_call(answered, [(b"grpc-status", b"0")])
        peers.client.reset_stream(cancelled.stream_id)
        peers.client.increment_flow_control_window(1)
        peers.deliver()
        return [call.wake_sender.call_count for call in calls]

    assert asyncio.run(enlarge_window()) == [0, 1, 0, 0]
