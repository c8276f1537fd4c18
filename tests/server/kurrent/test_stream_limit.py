"""A connection's limit on open calls is exact, although its streams are seldom counted."""

from typing import Any

import pytest

from pyesdb.model.limits import CLIENT_CALLS_MAX
from tests.support.programs import library

h2_connection = library("h2.connection")
h2_exceptions = library("h2.exceptions")
h2_settings = library("h2.settings")
connection = library("pyesdb.server.kurrent.connection")
HEADERS = [(":method", "POST"), (":scheme", "http"), (":authority", "localhost"), (":path", "/")]


class Peers:
    """A client that ignores the server's limit, and the server's side of its connection."""

    def __init__(self) -> None:
        self.client = h2_connection.H2Connection()
        self.client.initiate_connection()
        self.server = connection._H2(connection._CONFIGURATION)
        limit = {h2_settings.SettingCodes.MAX_CONCURRENT_STREAMS: CLIENT_CALLS_MAX}
        self.server.local_settings = h2_settings.Settings(client=False, initial_values=limit)
        self.server.initiate_connection()

    def open(self) -> int:
        stream = self.client.get_next_available_stream_id()
        self.client.send_headers(stream, HEADERS, end_stream=True)
        self.server.receive_data(self.client.data_to_send())
        return stream

    def answer(self, stream: int) -> None:
        self.server.send_headers(stream, [(":status", "200")], end_stream=True)


def test_the_last_allowed_call_opens_and_the_next_is_refused() -> None:
    peers = Peers()
    streams = [peers.open() for _ in range(CLIENT_CALLS_MAX)]
    for stream in streams[:3]:
        peers.answer(stream)
        peers.open()
    with pytest.raises(h2_exceptions.TooManyStreamsError):
        peers.open()


def test_a_new_call_seldom_visits_the_open_streams(monkeypatch: pytest.MonkeyPatch) -> None:
    peers = Peers()
    count = h2_connection.H2Connection.open_inbound_streams.fget
    counts: list[int] = []

    def record(side: Any) -> int:
        counts.append(count(side))
        return counts[-1]

    monkeypatch.setattr(h2_connection.H2Connection, "open_inbound_streams", property(record))
    for _ in range(500):
        peers.open()
    assert 0 < len(counts) < 25
