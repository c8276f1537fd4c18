"""The server is killed or stopped while official clients write and subscribe."""

import asyncio
import signal
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.kurrent.load import Load
from tests.support.kurrent.raw import (
    END_HEADERS,
    GOSSIP,
    HEADERS,
    PREFACE,
    SETTINGS,
    STREAMS,
    RawClient,
    frame,
    framed,
    messages,
)
from tests.support.kurrent.server import kurrent_server, official
from tests.support.programs import library

pytestmark = pytest.mark.slow


def test_no_acknowledged_event_is_lost_or_stored_twice(tmp_path: Path) -> None:
    with kurrent_server(tmp_path) as server, closing(Load(server.client)) as load:
        for number in (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL):
            load.wait_for_progress()
            server.stop(number)
            server.start()
        load.wait_for_progress()
        with server.open() as db:
            load.check(db.store())


def test_a_stopping_server_asks_its_clients_to_reconnect(tmp_path: Path) -> None:
    subscribe = framed(messages().ReadRequest(options={"all": {}, "subscribe": {}}))
    with kurrent_server(tmp_path) as server, RawClient(server) as raw:
        streams = [raw.start(STREAMS + "BatchAppend", end=False)]
        streams.append(raw.start(STREAMS + "Read", subscribe))
        while not raw.responses[streams[1]].body:
            raw.read()
        server.stop()
        assert [raw.response(stream).status[0] for stream in streams] == [14, 14]
        assert set(raw.last_streams) == {(1 << 31) - 1}  # no call is refused
        assert (raw.goaway, server.process.returncode) == (0, 0)
    assert "ERROR" not in server.log.read_text()


@pytest.mark.parametrize("is_stopping", [True, False], ids=["stopping", "running"])
def test_a_call_sent_after_a_goaway_is_refused_unless_the_server_is_stopping(
    is_stopping: bool,
) -> None:
    """Python's client can hang when it repeats a refused call while the server is gone."""
    official()
    from pyesdb.server.kurrent.connection import Http2Connection

    headers = {":method": "POST", ":scheme": "http", ":path": GOSSIP, ":authority": "localhost"}
    block = library("hpack").Encoder().encode(headers | {"content-type": "application/grpc"})

    async def is_accepted() -> bool:
        connection = Http2Connection(Mock(), Mock(), AsyncMock(), set(), lambda: is_stopping)
        transport = Mock(is_closing=lambda: False, get_write_buffer_size=lambda: 0)
        transport.get_extra_info.return_value = None
        connection.connection_made(transport)
        connection.data_received(PREFACE + frame(SETTINGS, 0, 0))
        connection.go_away()
        connection.data_received(frame(HEADERS, END_HEADERS, 1, block))
        return 1 in connection.calls

    assert asyncio.run(is_accepted()) == is_stopping
