"""What each protocol refuses in an overload, what it still serves, and what the operator sees."""

import asyncio
import re
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection
from typing import Any
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.client.link import OutgoingCall
from pyesdb.server.calls import overload, quotas
from pyesdb.server.calls.overload import MODEST_CALLS
from pyesdb.server.monitoring import rejections
from pyesdb.wire import codec
from tests.support.crash.faults import Gate
from tests.support.kurrent.in_process import kurrent
from tests.support.kurrent.raw import STREAMS, RawClient, framed, messages, proposed
from tests.support.server.api import Shop, ok, problem
from tests.support.server.http import http_client, raw_request
from tests.support.server.monitoring import samples
from tests.support.server.overload import (
    PATIENCE_S,
    StoppedClock,
    begin_overload,
    make_calls_late,
    stopped,
)
from tests.support.server.tools import Serving
from tests.support.waiting import reaches, until

pytestmark = pytest.mark.slow

__all__ = ["kurrent", "stopped"]
SURPLUS = 14
CROWD = MODEST_CALLS + SURPLUS


@pytest.fixture
def token(database: Any) -> str:
    return operations.add_token(database, "app", stores=["*"], may=["admin"])


@pytest.fixture
def hold_commit(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[], Gate]]:
    """Blocks the next commit, and thereby its store."""
    with ExitStack() as stack:

        def hold() -> Gate:
            stack.callback((gate := Gate(monkeypatch)).go_on.set)
            return gate

        yield hold


def count_rejections(server: Any) -> dict[str, int]:
    return +server.app.service.shared.shares.rejections.totals


def list_streams(database: Any) -> list[str]:
    return [event.stream for event in database.store().read_all()]


def read_first_page(server: Serving, token: str) -> str:
    with http_client(server.port, token, "") as client:
        return re.sub(r"<.*?>", "", client.get("/").raise_for_status().text)


def test_http_refuses_the_surplus_and_serves_everybody_else(
    database: Any, token: str, server: Serving, stopped: StoppedClock, hold_commit: Any, caplog: Any
) -> None:
    other_token = operations.add_token(database, "other", stores=["mail"], may=["read", "write"])
    store = database.create_store("mail")
    store.append("s", NewEvent("E"))
    store.save_subscription("n", pyesdb.select.everything, ack_timeout=600)

    def append(stream: str) -> HTTPConnection:
        connection = stack.enter_context(closing(HTTPConnection("127.0.0.1", server.port)))
        path = f"/api/v1/stores/default/stream/events?stream={stream}&timeout={PATIENCE_S}"
        headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
        connection.request("POST", path, '{"events": [{"type": "E"}]}', headers)
        return connection

    with ExitStack() as stack:
        assert append("first").getresponse().status in (200, 201)
        assert "in the last minutes" not in read_first_page(server, token)
        admission, gate = server.app.handles._traffic["app"].admission, hold_commit()
        begin_overload(admission.overload)
        connections = {f"s-{n}": append(f"s-{n}") for n in range(CROWD)}
        until(lambda: reaches(admission.in_flight, CROWD) and gate.entered.is_set())

        mail = Shop(stack.enter_context(http_client(server.port, token)), "mail")
        lease = ok(mail.send("POST", "/subscription/claim", {}, name="n"))["lease"]
        ok(mail.send("POST", "/subscription/settle", {"lease": lease, "ack": [1]}, name="n"))
        ok(
            Shop(stack.enter_context(http_client(server.port, other_token)), "mail").append(
                "s", "E"
            )
        )
        site = stack.enter_context(http_client(server.port, token, ""))
        assert [site.get(f"/health/{name}").text for name in ("live", "ready")] == ["ok\n"] * 2
        assert admission.queued == SURPLUS

        stopped.now += 0.6 * PATIENCE_S
        begin_overload(admission.overload)
        connections["last"] = append("last")
        until(lambda: reaches(count_rejections(server), {"overload": SURPLUS}))
        gate.go_on.set()
        answers = {name: connection.getresponse() for name, connection in connections.items()}
        refused = {name: answer for name, answer in answers.items() if answer.status == 503}
        heads = [
            (answer.getheader("retry-after"), answer.will_close) for answer in refused.values()
        ]
        assert heads == [("1", False)] * SURPLUS
        assert set(list_streams(database)) == {"first", *answers} - refused.keys()
        assert samples(site.get("/metrics").text)["pyesdb_rejections_total", "overload"] == SURPLUS
    assert f"has refused {SURPLUS} calls" in read_first_page(server, token)
    assert "has refused" not in read_first_page(server, other_token)
    assert "is overloaded, and refuses calls of the token 'app'" in caplog.text


def test_abandoned_http_appends_are_dropped_and_counted_once(
    database: Any, token: str, server: Serving, stopped: StoppedClock, hold_commit: Any
) -> None:
    body = b'{"events": [{"type": "E"}]}'
    headers = "Content-Type: application/json", f"Content-Length: {len(body)}"

    def append(stream: str) -> socket.socket:
        line = f"POST /api/v1/stores/default/stream/events?stream={stream}&timeout={PATIENCE_S}"
        (connection := raw_request(server.port, line, token, *headers)).sendall(body)
        return connection

    database.store().append("first", NewEvent("E"))
    gate = hold_commit()
    with append("held") as held:
        until(gate.entered.is_set)
        share = server.app.handles._traffic["app"].share
        connections = [append("abandoned") for _ in range(CROWD)]
        until(lambda: reaches(share.calls_in_flight, CROWD + 1))
        stopped.now += 2
        for connection in connections:
            connection.close()
        until(lambda: share.calls_in_flight == 1)
        gate.go_on.set()
        assert held.recv(10) == b"HTTP/1.1 2"
    assert list_streams(database) == ["first", "held"]
    assert not share.overload.is_active  # all have left at once
    assert f"{CROWD} calls timed out" in read_first_page(server, token)


@pytest.mark.parametrize("method", ["Append", "BatchAppend"])
def test_a_refused_append_of_kurrentdb_is_not_stored(
    database: Any, kurrent: Any, stopped: StoppedClock, hold_commit: Any, method: str
) -> None:
    m = messages()

    def append(stream: str) -> int:
        target = {"stream": {"name": stream}}
        batch = {"correlation": {"text": str(uuid4())}, "events": [proposed()], "is_final": True}
        parts = {
            "Append": [m.AppendRequest(target=target), m.AppendRequest(event=proposed())],
            "BatchAppend": [m.BatchRequest(target=target, **batch)],
        }
        body = b"".join(map(framed, parts[method]))
        return raw.start(STREAMS + method, body, {"grpc-timeout": f"{PATIENCE_S}S"})

    def is_refused(call: int) -> bool:
        response = raw.response(call)
        return response.status[0] == 14 or b"is overloaded" in response.body

    with RawClient(kurrent) as raw:
        assert not is_refused(append("first"))
        [admission] = [traffic.admission for traffic in kurrent.app.handles._traffic.values()]
        gate = hold_commit()
        begin_overload(admission.overload)
        calls = {f"s-{n}": append(f"s-{n}") for n in range(CROWD)}
        until(lambda: reaches(admission.in_flight, CROWD))
        stopped.now += 0.6 * PATIENCE_S
        begin_overload(admission.overload)
        calls["last"] = append("last")
        until(lambda: reaches(count_rejections(kurrent), {"overload": SURPLUS}))
        gate.go_on.set()
        served = {stream for stream, call in calls.items() if not is_refused(call)}
    assert (len(served), admission.in_flight) == (MODEST_CALLS + 1, 0)
    assert set(list_streams(database)) == {"first", *served}


def test_queued_calls_on_one_connection_keep_their_patience(
    kurrent: Any, stopped: StoppedClock, hold_commit: Any
) -> None:
    """More calls wait than the token may have connections, but they occupy only one."""
    m = messages()
    parts = m.AppendRequest(target={"stream": {"name": "s"}}), m.AppendRequest(event=proposed())
    body = b"".join(map(framed, parts))
    headers = {"grpc-timeout": f"{PATIENCE_S}S"}
    kurrent.app.service.shared.shares.connections_max = SURPLUS
    with RawClient(kurrent) as raw:
        raw.call(STREAMS + "Append", body, headers)
        [admission] = [traffic.admission for traffic in kurrent.app.handles._traffic.values()]
        gate = hold_commit()
        begin_overload(admission.overload)
        calls = [raw.start(STREAMS + "Append", body, headers) for _ in range(CROWD)]
        until(lambda: reaches(admission.in_flight + sum(count_rejections(kurrent).values()), CROWD))
        stopped.now += 0.4 * PATIENCE_S
        begin_overload(admission.overload)
        gate.go_on.set()
        assert [raw.response(call).status[0] for call in calls] == [0] * CROWD


def test_native_calls_are_dropped_only_if_they_would_be_late_and_acks_never(
    database: Any, token: str, server: Serving, stopped: Any, hold_commit: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(overload, "DELIVERY_S", 60)  # so the default timeout is too short
    database.create_store("mail").append("s", NewEvent("E"))
    database.store("mail").save_subscription("n", pyesdb.select.everything, ack_timeout=600)

    def consume(store: pyesdb.Store, consumer: Any) -> None:
        for read in partial(store.read, "s"), store.read_all:
            with pytest.raises(pyesdb.DeadlineExceeded, match="is overloaded"):
                read().to_list()
        consumer.ack(consumer.get())
        consumer.flush()

    async def main(mail: pyesdb.Store, consumer: Any) -> None:
        async with pyesdb.open_async(server.url(token)) as db:
            store, share = db.store(), server.app.service.shared.shares._by_name["app"]
            begin_overload(share.overload)
            await store.append("modest", NewEvent("E"))
            gate, patient = hold_commit(), partial(store.append, timeout=PATIENCE_S)
            crowd = asyncio.gather(*[patient(f"s-{n}", NewEvent("E")) for n in range(CROWD)])
            await asyncio.to_thread(
                until, lambda: share.calls_in_flight >= CROWD and gate.entered.is_set()
            )
            for size in 1, 100_000:
                with pytest.raises(pyesdb.DeadlineExceeded, match="is overloaded"):
                    await db.store("mail").append("late", NewEvent("E", "x" * size))
            await asyncio.to_thread(consume, mail, consumer)
            gate.go_on.set()
            await crowd

    with pyesdb.open(server.url(token)) as client, client.store("mail").consume("n") as consumer:
        asyncio.run(main(client.store("mail"), consumer))
    assert list_streams(database) == ["modest", *[f"s-{n}" for n in range(CROWD)]]
    assert len(database.store("mail").read_all().to_list()) == 1
    assert database.store("mail").subscription_info("n").position == 1
    assert count_rejections(server) == {"overload": 4}


@pytest.fixture
def flood(token: str, server: Serving, stopped: Any, monkeypatch: Any) -> Callable[[], Any]:
    """Begins an overload in which every call of the token would be too late."""
    return lambda: make_calls_late(server, "app", monkeypatch)


def test_consumers_and_operators_get_the_queries_that_they_need(
    database: Any, token: str, server: Serving, flood: Any
) -> None:
    store = database.create_store("mail")
    stored = store.append("s", NewEvent("E"), command_id=(command_id := uuid4()))
    store.save_subscription("n", pyesdb.select.everything, ack_timeout=600)
    with pyesdb.open(server.url(token)) as client, http_client(server.port, token) as http:
        mail = Shop(http, "mail")
        lease = ok(mail.send("POST", "/subscription/claim", {}, name="n"))["lease"]
        flood()
        ok(mail.send("POST", "/subscription/settle", {"lease": lease, "ack": [1]}, name="n"))
        ok(mail.send("POST", "/subscription/claim", {}, name="n"))
        remote: Any = client.store("mail")
        assert remote.subscription_info("n").position == 1
        assert remote.outcome(command_id).position == stored.position
    assert not count_rejections(server)


def test_dropped_reads_prolong_the_overload_and_dropped_appends_are_not_decoded(
    token: str, server: Serving, flood: Any, stopped: StoppedClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(overload, "SURPLUS", 1)
    with pyesdb.open(server.url(token)) as client:
        (store := client.store()).append("s", NewEvent("E"))
        flood()
        monkeypatch.delattr(codec, "decode_command")
        for size in 1, 100_000:
            stopped.now += 0.6 * overload.OVERLOAD_S
            with pytest.raises(pyesdb.DeadlineExceeded, match="is overloaded"):
                store.read_all().to_list()
            with pytest.raises(pyesdb.DeadlineExceeded, match="is overloaded"):
                store.append("s", NewEvent("E", "x" * size))


def test_a_stored_deletion_is_not_reported_as_refused(
    token: str, server: Serving, flood: Any
) -> None:
    with pyesdb.open(server.url(token)) as client, http_client(server.port, token) as http:
        for stream in "a", "b":
            client.store().append(stream, NewEvent("E"))
        flood()
        assert client.store().delete_stream("a").state == "deleted"
        assert ok(http.delete("/stores/default/stream?stream=b"))["state"] == "deleted"


def test_a_request_with_a_dropped_call_counts_as_refused(
    token: str, server: Serving, flood: Any
) -> None:
    """As a timeout, it would prolong the overload."""
    with http_client(server.port, token) as http:
        ok((shop := Shop(http, "default")).append("s", "E"))
        flood()
        assert "is overloaded" in shop.append("s", "E").text
    assert count_rejections(server) == {"overload": 1}


def test_a_stored_append_that_is_resent_after_a_lost_answer_is_not_dropped(
    database: Any, token: str, server: Serving, flood: Any, monkeypatch: Any
) -> None:
    encode = OutgoingCall.encode
    with pyesdb.open(server.url(token)) as client:
        append = partial(client.store().append, "s", NewEvent("E"), command_id=uuid4())
        position = append().position
        flood()
        monkeypatch.setattr(OutgoingCall, "encode", lambda *args: encode(*args[:5], again=True))
        assert append().position == position
    assert list_streams(database) == ["s"]


def test_native_timeouts_are_counted_and_begin_an_overload(
    database: Any, token: str, server: Serving, stopped: Any, hold_commit: Any, monkeypatch: Any
) -> None:
    monkeypatch.setattr(overload, "PATIENCE_MIN_S", 0)
    monkeypatch.setattr(overload, "MISS_GAP_S", 0)

    async def main() -> None:
        async with pyesdb.open_async(server.url(token), timeout=PATIENCE_S) as db:
            store, share = db.store(), server.app.service.shared.shares._by_name["app"]
            await store.append("first", NewEvent("E"))
            gate, held = hold_commit(), asyncio.create_task(store.append("held", NewEvent("E")))
            await asyncio.to_thread(until, gate.entered.is_set)
            crowd = [asyncio.create_task(store.append("s", NewEvent("E"))) for _ in range(CROWD)]
            await asyncio.to_thread(until, lambda: reaches(share.calls_in_flight, CROWD + 1))
            assert not share.overload.is_active
            for task in crowd:
                task.cancel()
            await asyncio.to_thread(until, lambda: share.calls_in_flight == 1)
            assert share.overload.is_active
            share.overload.on_append_queued("next")  # late appends limit each new backlog
            assert share.overload.estimate_append("next") > overload.DELIVERY_S
            gate.go_on.set()
            await held

    asyncio.run(main())
    assert count_rejections(server) == {"timeout": CROWD}
    assert list_streams(database) == ["first", "held"]


def test_the_estimated_wait_of_an_append_follows_the_backlog_of_its_own_store() -> None:
    detector = overload.OverloadDetector(rejections.RejectionCounter(), "app")
    places = [detector.on_append_queued("busy") for _ in range(300)]
    for first, left in (0, 200), (100, 100), (200, 0):
        for place in places[first : first + 100]:
            detector.on_append_ended("busy", place, 0.01 * place)
        expected_s = overload.DELIVERY_S + overload.APPEND_FACTOR_AFTER * 0.01 * left
        assert detector.estimate_append("busy") == pytest.approx(expected_s, rel=0.01)
        assert detector.estimate_append("idle") == overload.DELIVERY_S


def test_a_new_backlog_is_limited_before_its_first_append_is_answered() -> None:
    detector = overload.OverloadDetector(rejections.RejectionCounter(), "app")
    detector.prolong()
    detector.on_append_missed()
    for _ in range(MODEST_CALLS):
        detector.on_append_queued("busy")
    assert detector.estimate_append("busy") < overload.PATIENCE_MIN_S
    places = [detector.on_append_queued("busy") for _ in range(1000)]
    assert detector.estimate_append("busy") > 2

    for place in places[:100]:  # a fast store soon gets a longer backlog
        detector.on_append_ended("busy", place, 0.0001 * place)
    assert detector.estimate_append("busy") < overload.PATIENCE_MIN_S


def test_late_reads_do_not_limit_a_new_backlog() -> None:
    detector = overload.OverloadDetector(rejections.RejectionCounter(), "app")
    begin_overload(detector)
    for _ in range(1000):
        detector.on_append_queued("fast")
    assert detector.estimate_append("fast") == overload.DELIVERY_S


def test_urgent_queries_overtake_others_but_do_not_starve_them() -> None:
    order, released = list[str](), threading.Event()
    with ThreadPoolExecutor(1) as pool:
        queue = quotas._WorkQueue(lambda: 1, pool.submit)
        queue.put(released.wait)
        for kind in "oo" + "u" * (quotas.URGENT_IN_A_ROW + 1):
            queue.put(partial(order.append, kind), is_urgent=kind == "u")
        released.set()
    assert "".join(order) == "u" * quotas.URGENT_IN_A_ROW + "ouo"


@pytest.mark.parametrize(("turn_s", "starts"), [(0, 4), (3600, 1)])
def test_a_thread_takes_further_work_only_until_its_turn_ends(turn_s: float, starts: int) -> None:
    started, done = list[quotas.Work](), list[int]()
    queue = quotas._WorkQueue(lambda: 1, started.append, turn_s)
    for n in range(4):
        queue.put(partial(done.append, n))
    for thread in started:
        thread()
    assert (done, len(started)) == ([0, 1, 2, 3], starts)


def test_refused_connections_are_counted_and_leave_the_console_after_minutes(
    token: str, server: Serving, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    monkeypatch.setattr(rejections, "_get_minute", lambda: 0)
    with pyesdb.open(server.url(token)), monkeypatch.context() as patch:
        patch.setattr(server.app.service.shared.shares, "connections_max", 2)
        with http_client(server.port, token) as client:
            for _ in range(3):
                problem(client.get("/stores"), 503, "unavailable")
    assert caplog.text.count("refuses connections of the token 'app'") == 1
    assert "has refused 3 connections" in read_first_page(server, token)
    monkeypatch.setattr(rejections, "_get_minute", lambda: rejections.RECENT_MINUTES + 1)
    assert "has refused" not in read_first_page(server, token)
    assert count_rejections(server) == {"connections": 3}
