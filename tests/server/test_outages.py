"""How each protocol reacts to the record of a node's health."""

from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.client import blocking, failover, reconnecting
from pyesdb.model.members import NodeHealth
from pyesdb.server import health
from tests.support.kurrent import raw
from tests.support.kurrent.in_process import kurrent
from tests.support.server.api import messages
from tests.support.server.http import http_client
from tests.support.server.proxy import through_proxy
from tests.support.server.reading import SOON_S
from tests.support.server.tools import Serving, serving
from tests.support.waiting import until

__all__ = ["kurrent"]
CUT_OFF, STALLED = NodeHealth(unreachable=2, is_cut_off=True), NodeHealth(is_disk_stalled=True)
COPYING = NodeHealth(lacks_replicas=True)
STILL_READY = NodeHealth(
    unreachable=1, is_disk_slow=True, is_clock_wrong=True, is_log_disabled=True
)
STORE = "/stores/default"
UNAVAILABLE = 14


@pytest.fixture(autouse=True)
def _short_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "GRACE_S", 0.0)
    monkeypatch.setattr(health, "PATIENCE_S", SOON_S)


@pytest.fixture
def server(database: Any) -> Iterator[Serving]:
    with serving(database, open_to_all=True) as server:
        yield server


def test_readiness_reflects_the_node_health_unless_local_is_requested(server: Serving) -> None:
    with http_client(server.port) as http:
        http.base_url = http.base_url.join("/")
        for record, status in (CUT_OFF, 503), (STALLED, 503), (COPYING, 503), (STILL_READY, 200):
            server.app.service.report_health(record)
            for query in "", "?local=false":
                answer = http.get(f"/health/ready{query}")
                assert (answer.status_code, answer.text.strip()) == (status, record.problem or "ok")
            assert http.get("/health/ready?local").status_code == 200
            assert http.get("/health/live").status_code == 200


@pytest.mark.parametrize("outage", [CUT_OFF, STALLED])
def test_only_an_outage_ends_an_event_stream(
    server: Serving, database: Any, outage: NodeHealth
) -> None:
    with http_client(server.port) as http, http.stream("GET", f"{STORE}/follow") as response:
        stream = messages(response)
        assert next(stream)["event"] == "caught_up"
        server.app.service.report_health(COPYING)
        database.store().append("s", NewEvent("E"))
        assert next(stream)["event"] == "message"
        server.app.service.report_health(outage)
        last = next(stream)
        assert (last["event"], last["data"].get("retryable")) == ("problem", True)
        assert list(stream) == []


def test_a_claim_does_not_wait_during_an_outage(server: Serving, database: Any) -> None:
    database.store().save_subscription("all", select.event_type("E"))
    server.app.service.report_health(CUT_OFF)
    with http_client(server.port) as http:
        answer = http.post(f"{STORE}/subscription/claim?name=all", json={"wait": 20})
    assert (answer.status_code, answer.json()["retryable"]) == (503, True)


def test_an_outage_closes_http_connections_but_allows_local_reads(server: Serving) -> None:
    def keeps_alive() -> bool:
        connection.request("GET", f"/api/v1{STORE}/events?consistency=local")
        with connection.getresponse() as answer:
            assert (answer.status, b"events" in answer.read()) == (200, True)
            return answer.getheader("connection") != "close"

    with closing(HTTPConnection("127.0.0.1", server.port, timeout=SOON_S)) as connection:
        assert keeps_alive()
        server.app.service.report_health(CUT_OFF)
        assert connection.sock.recv(1) == b""
        connection.close()
        assert not keeps_alive()
        server.app.service.report_health(STILL_READY)
        assert keeps_alive()
    until(lambda: not server.app.service.shared.health._listeners)


def test_a_native_client_reconnects_through_its_balancer_to_a_healthy_node(
    server: Serving, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failover, "PAUSE_S", 0.01)
    monkeypatch.setattr(reconnecting, "FIRST_CONNECT_S", SOON_S)
    with (
        serving(database, open_to_all=True) as healthy,
        through_proxy(server.port) as balancer,
        pyesdb.open(balancer.url) as db,
    ):
        (session,) = server.sessions
        server.app.service.report_health(STALLED)
        until(lambda: balancer.connections >= 3)
        assert session in server.sessions
        assert list(db.store().read_all()) == []
        balancer.target = healthy.port
        until(lambda: not server.sessions)
        assert db.store().append("s", NewEvent("E")).version == 0


def test_a_blocking_connection_also_moves_away_from_an_unhealthy_node(
    server: Serving, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocking, "OPEN_AFTER", 0)
    monkeypatch.setattr(blocking, "_RETRY_S", 0.0)
    with (
        serving(database, open_to_all=True) as healthy,
        through_proxy(healthy.port) as balancer,
        pyesdb.open(balancer.url) as db,
    ):
        balancer.target = server.port
        store, calls = db.store(), server.app.service.shared.meter.calls

        def append_reaches_the_server() -> bool:
            before = sum(kind.count for kind in list(calls.values()))
            store.append("s", NewEvent("E"))
            return sum(kind.count for kind in list(calls.values())) > before

        until(append_reaches_the_server)
        server.app.service.report_health(STALLED)
        assert sum(append_reaches_the_server() for _ in range(10)) <= 2


def test_gossip_fails_while_the_node_is_not_ready(kurrent: Any) -> None:
    for record in CUT_OFF, STALLED, COPYING, STILL_READY:
        kurrent.app.service.report_health(record)
        with raw.RawClient(kurrent) as client:
            code, text = client.call(raw.GOSSIP, raw.framed(b"")).status
        assert code == (0 if record is STILL_READY else UNAVAILABLE)
        assert record.problem in text


def test_an_outage_ends_kurrent_calls_except_local_reads(kurrent: Any) -> None:
    def read(**options: Any) -> bytes:
        return raw.framed(raw.messages().ReadRequest(options={"all": {}, **options}))

    path, local = raw.STREAMS + "Read", {"requires-leader": "false"}
    with raw.RawClient(kurrent) as client:
        calls = [client.start(path, read(subscribe={}), headers) for headers in (local, {})]
        calls.append(client.start(raw.STREAMS + "BatchAppend", end=False))
        assert client.call(path, read(count=1)).status[0] == 0
        kurrent.app.service.report_health(CUT_OFF)
        assert [client.response(call).status[0] for call in calls] == [UNAVAILABLE] * 3
        assert client.goaway == 0
    with raw.RawClient(kurrent) as client:
        assert client.call(path, read(count=1), local).status[0] == 0
    for headers in local, {}:  # after a confirmation, the Python client would not ask for gossip
        with raw.RawClient(kurrent) as client:
            code, text = client.call(path, read(subscribe={}), headers).status
        assert (code, "refused" in text) == (UNAVAILABLE, True)
