"""What a worker reports: its status, its lag, health checks and metrics."""

import socket
import threading
from contextlib import ExitStack
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.projections import Projection
from pyesdb.server.access.rights import Identity
from pyesdb.worker import declaration, probes
from pyesdb.worker.consumers import calls
from pyesdb.worker.projections import runner
from tests.support.server.tools import serving
from tests.support.waiting import equals
from tests.support.worker.harness import Harness, counting, probe, result_of


def metrics(worker: Any, name: str) -> dict[str, float]:
    return {
        sample.name.removeprefix("pyesdb_worker_"): sample.value
        for family in text_string_to_metric_families(worker.metrics())
        for sample in family.samples
        if sample.labels.get("name", name) == name
    }


def test_the_lag_is_summed_over_the_served_stores(rig: Harness, monkeypatch: Any) -> None:
    monkeypatch.setattr(declaration, "_NOW_S", 0)  # `after` is the time of a new event
    worker = rig.worker()
    worker.consumer("notes", select.everything)(rig.note)
    worker.projection(rig.projection(), into=rig.into)

    def lags() -> list[int]:
        return [result_of(worker.lag(name)) for name in ("notes", "later", "counts")]

    for store_id in "t-1", "t-2", "t-frozen", "other":
        rig.db.create_store(store_id).append("s", [NewEvent("E"), NewEvent("F")])
    rig.db.freeze_store("t-frozen")
    newest = max(event.created for id_ in ("t-1", "t-2") for event in rig.db.store(id_).read_all())
    worker.consumer("later", select.everything, after=newest)(rig.note)
    assert (lags(), rig.into("t-1").exists()) == ([4, 0, 4], False)
    result_of(worker.run_until_idle())
    assert lags() == [0, 0, 0]
    rig.db.store("t-2").append("s", NewEvent("E"))
    with rig.db.store("t-2").consume("notes") as consumer:
        assert consumer.get(0)
        assert lags() == [1, 1, 1]
    with pytest.raises(pyesdb.RequestError, match="notes, counts, later"):
        result_of(worker.lag("count"))


@pytest.mark.parametrize("is_async", [False, True])
def test_an_idle_worker_notices_a_lost_server(local: Harness, *, is_async: bool) -> None:
    with ExitStack() as server:
        reader = Identity("worker", ("t-*",), frozenset({"read"}))
        url = server.enter_context(serving(local.db, authenticate=lambda _: reader)).url()
        local.target, local.is_async = url, is_async
        worker = local.worker()
        worker.consumer("notes", select.everything)(local.note)
        with probes.serving(worker, "127.0.0.1", 0) as port:
            assert probe(port, "/health/ready")[0] == 503
            with local.running(worker):
                local.until(lambda: equals(probe(port, "/health/ready")[0], 200))
                server.close()
                local.until(lambda: worker.status().unreachable)
                assert probe(port, "/health/ready") == (503, "The database does not answer.\n")
                assert probe(port, "/health/live")[0] == 200


def test_a_projector_that_holds_the_lock_without_progress_is_reported_as_a_failure(
    rig: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "CHECK_S", 0.0)
    monkeypatch.setattr(runner, "STALLED_S", 0.0)
    store, worker = rig.db.create_store("t-1"), rig.worker()
    store.append("s", NewEvent("Block"))
    worker.projection(rig.projection(), into=rig.into)
    holder, began, release = counting(), threading.Event(), threading.Event()
    holder.on("Block")(lambda *_: began.set() or release.wait())
    thread = threading.Thread(target=holder.catch_up, args=(store, rig.into("t-1")))
    thread.start()
    began.wait()
    with rig.running(worker):
        try:
            rig.until(lambda: worker.status().failures)
            assert "position 0 of 1" in worker.status().failures[0].error
            assert metrics(worker, "counts")["lagging_stores"] == 1
        finally:
            release.set()
            thread.join()
        rig.until(lambda: not worker.status().failures)


def test_the_metrics_count_calls_failures_and_lag(local: Harness) -> None:
    worker, name = local.worker(), 'a "quoted" \\name'
    worker.consumer("notes", select.everything, max_retries=0)(lambda _, event: 1 / event.json())
    projection = Projection(name)
    projection.on()(lambda *_: None)
    worker.projection(projection, into=local.into)
    assert not any(metrics(worker, "notes").values())
    for number in range(3):
        local.db.create_store(f"t-{number}").append("s", NewEvent("E", b"%d" % number))
    expected = {
        "notes": {"handler_seconds_count": 3, "failures_total": 1, "lagging_stores": 1},
        name: {"handler_seconds_bucket": 3, "failing_stores": 0, "lag_seconds": 0, "stores": 3},
    }
    with local.running(worker):
        local.until(
            lambda: all(expected[n].items() <= metrics(worker, n).items() for n in expected)
        )
        assert metrics(worker, "notes")["lag_seconds"] > 0
        assert "t-0" not in worker.metrics()


def test_probes_are_answered_despite_silent_connections(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(probes, "CONNECTIONS_MAX", 2)
    monkeypatch.setattr(probes._ProbeHandler, "timeout", None)
    with probes.serving(local.worker(), "127.0.0.1", 0) as port, ExitStack() as stack:
        silent = [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in "ab"]
        assert (probe(port, "/metrics?a=1")[0], probe(port, "/")[0]) == (200, 404)
        assert silent[0].recv(1) == b""
        monkeypatch.setattr(calls, "ABANDONED_MAX", 0)
        assert probe(port, "/health/live")[0] == 503
        with pytest.raises(pyesdb.RequestError, match="cannot listen"):
            stack.enter_context(probes.serving(local.worker(), "127.0.0.1", port))


def test_the_reason_of_a_failed_event_has_no_password(local: Harness) -> None:
    def fail(*_: object) -> None:
        raise ValueError("smtp://ada:secret@mail")

    store, worker = local.db.create_store("t-1"), local.worker()
    store.append("s", NewEvent("E"))
    store.save_subscription("own", select.everything, max_retries=0)
    worker.consumer("notes", select.everything, max_retries=0)(fail)
    with store.consume("own") as consumer:
        consumer.run(lambda event: (consumer.stop(), fail(event)))
    with local.running(worker):
        local.until(lambda: worker.status().failures)
    reasons = [parked.reason for name in ("own", "notes") for parked in store.parked(name)]
    assert reasons == ["ValueError: smtp://***@mail"] * 2
