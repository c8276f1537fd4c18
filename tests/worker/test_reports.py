"""When a worker reports, and what its node keeps of the reports."""

import os
import time
from datetime import UTC, datetime, timedelta
from math import inf
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb.engine.node.watching import workers as registry
from pyesdb.engine.node.watching.feed import Feed, Rights
from pyesdb.model.calls import worker_reports as w
from pyesdb.model.calls.administration import Pull
from pyesdb.model.calls.feeds import FeedRequest
from pyesdb.model.results import StoreReport, WatchedStore
from pyesdb.projections.checkpoints.losses import NO_LOSSES
from pyesdb.server.access.rights import Identity
from pyesdb.server.monitoring.workers import WorkerView
from pyesdb.wire import codec
from pyesdb.worker import Loss, Worker
from pyesdb.worker.jobs.state import record_failure
from pyesdb.worker.reports import reporting
from pyesdb.worker.reports.metrics import RunCounters
from pyesdb.worker.scheduling.schedule import Schedule
from tests.support.worker.harness import counting

NOW = datetime(2030, 1, 1, tzinfo=UTC)
FAILURE = w.ProjectionFailure("x" * w.ERROR_MAX, NOW)


class Reporting:
    """A worker's reporter, whose feed has opened at the time 0."""

    def __init__(self, *store_ids: str) -> None:
        worker, self.wakes = Worker(), list[None]()
        worker.projection(counting(), into="unused.db")
        self.schedule = Schedule(worker.plans.values(), 1, lambda _: 1)
        self.reporter = reporting.Reporter(worker, self.schedule, lambda: self.wakes.append(None))
        stores = [WatchedStore(store_id, 1, "running") for store_id in store_ids]
        self.schedule.update(StoreReport(b"", complete=True, stores=stores), inf)
        self.reporter.on_feed_opened(0)

    def end_turn(self, store_id: str, checkpoint: int, error: Exception | None = None) -> None:
        tenant: Any = self.schedule.find(store_id)
        (job,) = tenant.projections
        job.progress.checkpoint = checkpoint
        if error:
            record_failure(job, error)
        self.reporter.on_turn_end(job)

    def sent(self, now: float) -> dict[str, int | None]:
        report = self.reporter.take(now)
        stores = report.stores if report else []
        return {store.store_id: store.projections[0].checkpoint for store in stores}


def test_changes_are_sent_once_a_second_and_failures_at_once() -> None:
    worker = Reporting("a", "b")
    assert worker.sent(0) == {"a": None, "b": None}
    for position in range(1, 901):
        worker.end_turn("a", position)
        assert worker.sent(position / 1000) == {}
    assert (len(worker.wakes), worker.reporter.next_time(0.9)) == (1, 1)
    assert worker.sent(1) == {"a": 900}
    worker.end_turn("b", 1, ValueError())
    assert worker.sent(1.1) == {"b": 1}
    worker.end_turn("a", 900)
    worker.end_turn("b", 1, ValueError())
    for now in (1.2, 3, 60):  # nothing has changed, so no `Pull` is due
        assert worker.reporter.next_time(now) > now


def test_a_new_feed_reports_the_failing_stores_first_and_then_the_others() -> None:
    worker = Reporting("healthy", "failing", "leaving")
    for store_id in ("failing", "leaving"):
        worker.end_turn(store_id, 1, ValueError())
    worker.sent(0)
    first = worker.reporter.first_report()
    assert [store.store_id for store in first.stores] == ["failing", "leaving"]
    gone = WatchedStore("leaving", 1, "gone")
    worker.schedule.update(StoreReport(b"", complete=False, stores=[gone]), inf)
    worker.reporter.on_feed_opened(1)
    second: Any = worker.reporter.take(1)
    assert ([store.store_id for store in second.stores], second.left) == (["healthy"], ["leaving"])


def test_many_stores_are_sent_in_reports_that_the_server_accepts() -> None:
    worker, sizes = Reporting(*(f"t-{n}" for n in range(w.STORES_PER_REPORT + 1))), list[int]()
    worker.end_turn("t-0", 1, ValueError("\ud800" * 1000))
    while report := worker.reporter.take(0):
        sent = Pull(bytes(16), [], report=report)
        assert codec.decode_request(codec.encode_request(sent)) == sent
        sizes.append(len(report.stores))
    assert sizes == [w.STORES_PER_REPORT, 1]


def test_a_loss_is_in_the_reports_the_status_and_the_metrics_until_it_ends() -> None:
    def observe(now: float) -> tuple[object, ...]:
        worker.end_turn("a", 1)
        sent: Any = worker.reporter.take(now)
        status = worker.schedule.status(now)
        lines = RunCounters(["counts"]).to_text(status, {}, {}).splitlines()
        raised = [
            line for line in lines if "incomplete_stores{" in line and not line.endswith(" 0.0")
        ]
        return sent.stores[0].projections[0].loss, status.losses, raised

    worker = Reporting("a")
    tenant: Any = worker.schedule.find("a")
    tenant.projections[0].progress.losses = NO_LOSSES.with_tables(["counts"])
    loss, line = Loss("a", "counts", "table"), 'incomplete_stores{loss="table",name="counts"} 1.0'
    assert observe(0) == ("table", (loss,), [f"pyesdb_worker_{line}"])
    assert "--rebuild counts --outdated" in loss.remedy
    assert len(worker.reporter.first_report().stores) == 1
    tenant.projections[0].progress.losses = NO_LOSSES
    assert observe(1) == (None, (), [])


def test_secrets_are_masked_before_an_error_is_shortened() -> None:
    worker = Reporting("a")
    worker.end_turn("a", 1, ValueError(f"postgresql://app:{'secret' * 100}@host"))
    sent: Any = worker.reporter.take(0)
    errors = sent.stores[0].projections[0].failure, *worker.schedule.status(0).failures
    assert [failure.error for failure in errors] == ["ValueError: postgresql://***@host"] * 2


def test_a_report_may_have_fewer_or_more_fields_and_an_unknown_loss() -> None:
    def decode(*fields: object) -> w.ProjectionProgress:
        return msgspec.msgpack.decode(msgspec.msgpack.encode(fields), type=w.ProjectionProgress)

    assert decode(7, None, None, 1) == w.ProjectionProgress(7, built=1)
    later = msgspec.structs.astuple(progress := w.ProjectionProgress(7, loss="novel"))
    assert decode(*later, "a further field") == progress


@pytest.mark.parametrize("option", ["name", "release"])
@pytest.mark.parametrize("value", ["", 7, "x" * 600])
def test_an_invalid_name_or_release_is_refused(option: str, value: object) -> None:
    options: Any = {option: value}
    with pytest.raises(pyesdb.RequestError, match=f"The worker's {option}"):
        Worker(**options)


# -- the node


def connect(workers: registry.WorkerRegistry, token: str = "a", name: str = "w") -> Feed:
    rights = Rights(token, "hidden".__ne__, "read-only".__ne__)
    feed = Feed(os.urandom(16), FeedRequest("", (), b"", b"", None), rights, lambda: None)
    identity = w.WorkerIdentity(name, "", "host", 1, "", NOW, ("notes",), (("counts", 0),))
    workers.on_opened(feed, w.WorkerReport(identity))
    return feed


def report(workers: registry.WorkerRegistry, feed: Feed, *store_ids: str, **fields: Any) -> None:
    stores = [w.ServedStore(id_, 1, (w.ProjectionProgress(**fields),)) for id_ in store_ids]
    workers.record(feed, w.WorkerReport(None, stores), leaves=False)


def test_a_report_is_limited_to_permitted_stores_and_declared_projections() -> None:
    feed = connect(workers := registry.WorkerRegistry())
    report(workers, feed, "hidden", "read-only", "own")
    workers.record(feed, w.WorkerReport(None, [w.ServedStore("other", 1, ())]), leaves=False)
    (worker,) = workers.describe(None).workers
    assert {one.store_id: one.paused for one in worker.stores} == {"read-only": (0,), "own": ()}


def test_a_worker_is_reported_as_running_silent_stopped_or_gone() -> None:
    workers = registry.WorkerRegistry()
    _, silent, stopped, gone = (connect(workers) for _ in range(4))
    silent.notified_at = time.monotonic() - registry.SILENT_S
    workers.record(stopped, None, leaves=True)
    for feed in stopped, gone:
        workers.on_ended(feed)
    states = [worker.state for worker in workers.describe(None).workers]
    assert states == ["running", "silent", "stopped", "gone"]


def test_the_list_of_ended_workers_is_limited() -> None:
    workers = registry.WorkerRegistry()
    for _ in range(3 * registry.ENDED_PER_NAME):
        workers.on_ended(connect(workers))
    assert len(workers.describe(None).workers) == registry.ENDED_PER_NAME
    for number in range(registry.ENDED_MAX + 1):
        workers.on_ended(connect(workers, name=f"w-{number}"))
    assert len(workers.describe(None).workers) == registry.ENDED_MAX


def test_a_token_cannot_push_out_the_ended_workers_of_another() -> None:
    workers = registry.WorkerRegistry()
    workers.on_ended(connect(workers, "operator"))
    for number in range(registry.ENDED_MAX + 1):
        workers.on_ended(connect(workers, "tenant", f"w-{number}"))
    tokens = [worker.token for worker in workers.describe(None).workers]
    assert (tokens[0], len(tokens)) == ("operator", registry.ENDED_MAX)


def test_the_names_of_running_workers_count_towards_the_memory_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(registry, "BYTES_MAX", 2000)
    workers = registry.WorkerRegistry()
    for _ in range(5):
        connect(workers)
    kept = [(len(one.identity.consumers), one.is_partial) for one in workers.describe(None).workers]
    assert kept == [(1, False)] * 3 + [(0, True)] * 2


def test_a_token_may_use_half_of_the_report_memory_and_failures_have_a_reserve(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(registry, "BYTES_MAX", 100_000)
    workers, store_ids = registry.WorkerRegistry(), [f"t-{n}" for n in range(1000)]
    report(workers, ended := connect(workers, name="ended"), *store_ids[:50])
    workers.on_ended(ended)
    greedy, modest = connect(workers, name="greedy"), connect(workers, "b", "modest")
    report(workers, greedy, *store_ids)
    report(workers, greedy, "failing", failure=FAILURE)
    report(workers, modest, *store_ids[:50])
    first, second = workers.describe(None).workers
    assert (first.identity.name, first.is_partial, second.is_partial) == ("greedy", True, False)
    assert (first.stores[-1].store_id, len(second.stores)) == ("failing", 50)
    report(workers, greedy, *store_ids, failure=FAILURE)
    assert len(workers.describe(None).workers[0].stores) * w.ERROR_MAX < 50_000


# -- all nodes


def record(id_: bytes, state: Any, **progress: Any) -> w.WorkerRecord:
    identity = w.WorkerIdentity("w", "", "host", 1, "", NOW, (), (("counts", 0),))
    store = w.ServedStore("t", 1, (w.ProjectionProgress(**progress),))
    return w.WorkerRecord(id_, "a", identity, state, NOW, is_partial=False, stores=[store])


@pytest.mark.parametrize(
    ("other", "projection", "workers"),
    [
        (record(b"1", "gone", failure=FAILURE), "current", ["running"]),  # it has moved
        (record(b"2", "gone", failure=FAILURE), "current", ["running", "gone"]),
        (record(b"2", "running", failure=FAILURE), "failing", ["running", "running"]),
        (record(b"2", "running"), "current", ["running", "running"]),
    ],
)
def test_a_store_shows_the_worst_state_that_any_running_worker_reports(
    other: w.WorkerRecord, projection: Any, workers: list[str]
) -> None:
    records = {"a": record(b"1", "running", checkpoint=1), "b": other}
    nodes = {name: w.NodeWorkers(NOW, [one]) for name, one in records.items()}
    view = WorkerView(nodes, {"t": 1}, Identity("admin"))
    assert view.summaries()["counts"][projection] == 1
    assert [(row.state, row.unserved) for row in view.workers()] == [(one, 0) for one in workers]


@pytest.mark.parametrize(("consumer", "unserved"), [("notes", 0), ("other", 1)])
def test_a_worker_replaces_an_ended_one_of_the_same_name_only_if_they_share_work(
    consumer: str, unserved: int
) -> None:
    gone, running = record(b"1", "gone", checkpoint=1), record(b"2", "running")
    gone = replace(gone, identity=replace(gone.identity, consumers=("notes",)))
    identity = replace(gone.identity, consumers=(consumer,), projections=())
    running = replace(running, identity=identity, stores=[w.ServedStore("t", 1, ())])
    view = WorkerView({"": w.NodeWorkers(NOW, [gone, running])}, {"t": 1}, Identity("admin"))
    assert sum(row.unserved for row in view.workers()) == unserved


@pytest.mark.parametrize("waits_s", [(6, 600), (600, 6)])
def test_a_store_is_behind_if_any_running_worker_has_waited_too_long(
    waits_s: tuple[int, int],
) -> None:
    times = [datetime.now(UTC) - timedelta(seconds=wait_s) for wait_s in waits_s]
    records = [record(bytes([n]), "running", waiting_since=at) for n, at in enumerate(times)]
    view = WorkerView({"": w.NodeWorkers(NOW, records)}, {"t": 1}, Identity("admin"))
    assert view.troubled_stores() == {"t": "behind"}


def test_the_stores_of_a_silent_worker_count_as_unserved() -> None:
    nodes = {"": w.NodeWorkers(NOW, [record(b"1", "silent", checkpoint=1)])}
    view = WorkerView(nodes, {"t": 1}, Identity("admin"))
    assert (view.summaries()["counts"]["unserved"], view.workers()[0].unserved) == (1, 1)
