"""The server is killed or stopped while official clients write and subscribe."""

import signal
from contextlib import closing
from pathlib import Path

from tests.support.kurrent.load import Load
from tests.support.kurrent.raw import STREAMS, RawClient, framed, messages
from tests.support.kurrent.server import kurrent_server


def test_no_acknowledged_event_is_lost_or_stored_twice(tmp_path: Path) -> None:
    with kurrent_server(tmp_path) as server, closing(Load(server.client)) as load:
        for number in (signal.SIGKILL, signal.SIGTERM, signal.SIGKILL):
            load.wait_for_progress()
            server.stop(number)
            server.start()
        load.wait_for_progress()
        with server.open() as db:
            load.check(db.store())


def test_a_stopping_server_tells_its_clients_to_reconnect(tmp_path: Path) -> None:
    subscribe = framed(messages().ReadRequest(options={"all": {}, "subscribe": {}}))
    with kurrent_server(tmp_path) as server, RawClient(server) as raw:
        streams = [raw.start(STREAMS + "BatchAppend", end=False)]
        streams.append(raw.start(STREAMS + "Read", subscribe))
        while not raw.responses[streams[1]].body:
            raw.read()
        server.stop()
        assert [raw.response(stream).status[0] for stream in streams] == [14, 14]
        assert (raw.goaway, server.process.returncode) == (0, 0)
    assert "ERROR" not in server.log.read_text()
