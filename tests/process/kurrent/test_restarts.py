"""The server is killed or stopped while official clients write and subscribe."""

import signal
from contextlib import closing
from pathlib import Path

from tests.support.kurrent.load import Load
from tests.support.kurrent.raw import GOSSIP, STREAMS, RawClient, framed, messages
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


def test_a_stopping_server_answers_the_calls_on_their_way_instead_of_refusing_them(
    tmp_path: Path,
) -> None:
    """Python's client can hang when it repeats a refused call while the server is gone."""
    with kurrent_server(tmp_path) as server, RawClient(server) as raw:
        unfinished = raw.start(STREAMS + "Append", end=False)  # the server waits a second for it
        assert raw.call(GOSSIP, framed(b"")).status[0] == 0
        server.process.terminate()
        while not raw.last_streams:
            raw.read()
        late = raw.start(GOSSIP, framed(b""))
        raw.wait_until_closed()
        server.process.wait()
    assert min(raw.last_streams) >= late > unfinished
    assert not raw.responses[late].is_over or raw.responses[late].status[0] == 14
