"""Events that reach a running worker through its feed are treated like those that it polls."""

import asyncio
import shutil
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.upkeep.commit_detector import CommitDetector
from pyesdb.engine.node.watching import feeds
from pyesdb.engine.store.reading import answers
from pyesdb.server.access.rights import Identity
from pyesdb.server.calls import merged_feed
from pyesdb.worker import Defer, Worker, feed
from pyesdb.worker.consumers import detaching
from pyesdb.worker.consumers.polling import Poller
from pyesdb.worker.jobs.fed_claims import FedClaims
from tests.support.options import chosen
from tests.support.server.proxy import through_proxy
from tests.support.server.tools import serving
from tests.support.waiting import equals, reaches, until
from tests.support.worker.feeds import is_claiming, is_drained
from tests.support.worker.harness import Harness, counted

E = select.event_type("E")


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither a pause of this process nor a spurious report may make the worker poll."""
    monkeypatch.setattr(CommitDetector, "iter_changed", lambda *_: ())
    monkeypatch.setattr(feeds, "STALLED_S", 3600)
    monkeypatch.setattr(feeds, "ABANDONED_S", 3600)
    monkeypatch.setattr(feed, "START_S", 3600)


def is_fed(rig: Harness, *store_ids: str) -> bool:
    return all(
        is_claiming(rig.local_db, id_) and is_drained(rig.local_db, id_) for id_ in store_ids
    )


def wait_for_feed(rig: Harness, worker: Any, *store_ids: str) -> None:
    """Wait until the node claims in these stores, and the worker has nothing else to do."""
    rig.until(lambda: is_fed(rig, *store_ids) and not worker.status().busy)


def write(store: Any, stream: str = "s", count: int = 1) -> None:
    store.append(stream, [NewEvent("E", {"secret": "x"}) for _ in range(count)])


def positions(rig: Harness) -> list[int]:
    return [position for _, position in rig.handled]


class Gate:
    """A handler that waits in its first call for the event at position 1, and then may fail."""

    def __init__(self, rig: Harness, then: Callable[[], object] = lambda: None) -> None:
        self.rig, self.then = rig, then
        self.entered, self.opened = threading.Event(), threading.Event()
        self.events: list[Any] = []

    def __call__(self, store: Any, event: Any) -> object:
        if event.position == 1 and not self.entered.is_set():
            self.entered.set()
            self.opened.wait(100)
            if result := self.then():
                return result
        self.events.append(event)
        return self.rig.note(store, event)


def queued_count(worker: Any) -> int:
    return sum(claims.ready_count for claims in list(worker._run._feed.state.ready))


@pytest.fixture
def never_detach(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(detaching, "SLOW_S", 3600)


@pytest.mark.usefixtures("never_detach")
def test_a_new_event_reaches_the_worker_without_a_query(
    rig: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    stores, worker = [rig.db.create_store(f"t-{n}") for n in range(3)], rig.worker()
    worker.consumer("notes", E, ack_timeout=3600)(rig.note)
    worker.projection(rig.projection(), into=rig.into("all"))
    queries = Counter[str]()

    def count(kind: type, answer: Any) -> None:
        handler = lambda *args: queries.update([kind.__name__]) or answer(*args)  # noqa: E731
        monkeypatch.setitem(answers._ANSWERS, kind, handler)

    with rig.running(worker):
        wait_for_feed(rig, worker, "t-0", "t-1", "t-2")
        for kind, answer in list(answers._ANSWERS.items()):
            count(kind, answer)
        for store in stores * 5:
            write(store)
        rig.until(lambda: reaches(len(rig.handled), 15))
        rig.until(lambda: all(reaches(counted(rig.into("all"), s.id), (5, 15)) for s in stores))
        assert not queries
        rig.until(lambda: not any(s.subscription_info("notes").in_flight for s in stores))


@pytest.mark.usefixtures("never_detach")
@pytest.mark.parametrize(
    ("then", "expected"),
    [(lambda: 1 / 0, [1, 2, 3]), (lambda: Defer(timedelta(0)), [2, 3, 1])],
    ids=["fails", "defers"],
)
def test_queued_events_wait_for_a_retry_but_not_for_a_deferral(
    local: Harness, then: Any, expected: list[int]
) -> None:
    store, worker, gate = local.db.create_store("t-1"), local.worker(), Gate(local, then)
    worker.consumer("notes", E, ack_timeout=3600)(gate)
    with local.running(worker):
        wait_for_feed(local, worker, "t-1")
        for _ in range(3):
            write(store)
        local.until(lambda: equals(queued_count(worker), 2))
        gate.opened.set()
        local.until(lambda: reaches(len(local.handled), 3) and not worker.status().failures)
    assert positions(local) == expected
    assert [event.attempt for event in gate.events if event.position > 1] == [1, 1]


@pytest.mark.usefixtures("never_detach")
@pytest.mark.parametrize(
    ("leave", "come_back"), [("freeze_store", "thaw_store"), ("remove_store", "recover_store")]
)
@pytest.mark.parametrize("source", ["feed", "poll"])
def test_a_thawed_or_recovered_store_gets_pending_acks_without_waiting_for_leases(
    rig: Harness, leave: str, come_back: str, source: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.api.consuming.background.RETRY_S", 3600)
    store, worker, gate = rig.db.create_store("t-1"), rig.worker(), Gate(rig)
    handler = partial(asyncio.to_thread, gate) if rig.is_async else gate
    worker.consumer("notes", E, ack_timeout=3600)(handler)
    if source == "poll":
        write(store, count=3)
    with rig.running(worker):
        if source == "feed":
            wait_for_feed(rig, worker, "t-1")
            for _ in range(3):
                write(store)
            rig.until(lambda: equals(queued_count(worker), 2))
        rig.until(gate.entered.is_set)
        getattr(rig.db, leave)("t-1")
        rig.until(lambda: not worker.status().stores)
        gate.opened.set()
        rig.until(lambda: rig.handled and worker._run.schedule.is_idle())
        getattr(rig.db, come_back)("t-1")
        rig.until(lambda: reaches(len(rig.handled), 3))
        wait_for_feed(rig, worker, "t-1")
        write(rig.db.store("t-1"))
        rig.until(lambda: reaches(len(rig.handled), 4))
    assert [(event.position, event.attempt) for event in gate.events] == [
        (position, 1) for position in (1, 2, 3, 4)
    ]


@pytest.mark.usefixtures("never_detach")
@pytest.mark.parametrize("change", ["restored", "created again"])
def test_a_late_ack_in_a_removed_store_does_not_settle_the_event_of_its_successor(
    rig: Harness, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both events have the same position, subscription and consumer id."""
    store_settlements = Poller.store_settlements

    async def store_after_the_pull(poller: Poller, job: Any) -> None:
        """Otherwise the last turn of the removed store often takes its ack first."""
        if job.tenant.is_removed:
            until(lambda: job.claims not in state.unsent)
        await store_settlements(poller, job)

    def fail() -> None:
        raise RuntimeError("The mail server is down.")

    db, worker, old, new = rig.db, rig.worker(), Gate(rig), Gate(rig, then=fail)

    def dispatch(store: Any, event: Any) -> object:
        return (old if event.stream == "old" else new)(store, event)

    handler = partial(asyncio.to_thread, dispatch) if rig.is_async else dispatch
    worker.consumer("notes", E, ack_timeout=3600)(handler)
    db.create_store("t-1")
    if not rig.is_async:  # the wait would block the event loop
        monkeypatch.setattr(Poller, "store_settlements", store_after_the_pull)
    with rig.running(worker), ExitStack() as stack:
        stack.callback(old.opened.set)
        stack.callback(new.opened.set)
        wait_for_feed(rig, worker, "t-1")
        find, state = worker._run.schedule.find, worker._run._feed.state
        [job] = find("t-1").consumers
        db.backup_store("t-1", rig.folder / "backup")
        write(db.store("t-1"), "old")
        rig.until(old.entered.is_set)
        db.remove_store("t-1")
        if change == "restored":
            db.restore_backup(rig.folder / "backup")
        else:
            db.create_store("t-1")
        rig.until(lambda: find("t-1") not in (None, job.tenant) and is_fed(rig, "t-1"))
        write(db.store("t-1"), "new")
        rig.until(new.entered.is_set)
        old.opened.set()
        rig.until(lambda: old.events and not job.is_running and not state.unsent)
        write(db.store("t-1"), "new")
        rig.until(lambda: equals(queued_count(worker), 1))  # so the earlier `Pull` has ended
        write(db.store("t-1"), "new")  # its entry stores the acks that the node has got
        new.opened.set()
        rig.until(lambda: new.events and new.events[-1].position == 3)
    assert [(event.position, event.attempt) for event in new.events] == [(1, 2), (2, 1), (3, 1)]


def test_a_projection_detects_that_its_store_was_replaced_by_an_older_copy(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "first", durability="os") as db:
        write(db.create_store("t-1"))
    shutil.copytree(tmp_path / "first", tmp_path / "older")
    with (
        pyesdb.open(tmp_path / "first", durability="os") as db,
        pyesdb.open(tmp_path / "older", durability="os") as older,
        serving(db, open_to_all=True) as first_server,
        serving(older, open_to_all=True) as older_server,
        through_proxy(first_server.port) as proxy,
    ):
        rig = Harness(db, proxy.url, tmp_path, is_async=False)
        worker = rig.worker()
        worker.projection(rig.projection(), into=rig.into)
        worker.consumer("notes", E)(rig.note)
        with rig.running(worker):
            wait_for_feed(rig, worker, "t-1")
            rig.until(lambda: reaches(rig.count("t-1"), 1))
            write(db.store("t-1"))
            rig.until(lambda: reaches(rig.count("t-1"), 2))
            db.freeze_store("t-1")
            rig.until(lambda: not worker.status().stores)
            proxy.target = older_server.port
            proxy.cut()
            rig.until(lambda: worker.status().stores and not worker.status().busy)
            assert "has lost events" in worker.status().failures[0].error


def test_other_streams_proceed_past_a_hanging_call(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(detaching, "SLOW_S", 0.05)
    store, worker, gate = local.db.create_store("t-1"), local.worker(), Gate(local)
    worker.consumer("notes", E, ack_timeout=3600)(gate)
    with local.running(worker):
        wait_for_feed(local, worker, "t-1")
        for stream in "aab":
            write(store, stream)
        local.until(lambda: local.handled)
        for stream in "ac":
            write(store, stream)
        local.until(lambda: reaches(len(local.handled), 2))
        gate.opened.set()
        local.until(lambda: reaches(len(local.handled), 5))
        wait_for_feed(local, worker, "t-1")
    assert positions(local) == [3, 5, 1, 2, 4]


@pytest.mark.usefixtures("never_detach")
def test_a_queued_event_is_read_again_after_a_redaction(local: Harness) -> None:
    store, worker = local.db.create_store("t-1", allow_redaction=True), local.worker()
    gate = worker.consumer("notes", E, ack_timeout=3600)(Gate(local))
    with local.running(worker):
        wait_for_feed(local, worker, "t-1")
        write(store, count=2)
        local.until(lambda: equals(queued_count(worker), 1))
        store.redact(E, data={"secret": None}, reason="a request")
        local.until(lambda: equals(queued_count(worker), 0))
        gate.opened.set()
        local.until(lambda: reaches(len(local.handled), 2))
    assert (gate.events[1].json(), gate.events[1].attempt) == ({"secret": None}, 1)


@pytest.mark.usefixtures("never_detach")
def test_events_that_a_busy_worker_cannot_start_are_released_to_another_consumer(
    local: Harness,
) -> None:
    busy, store = local.db.create_store("t-0"), local.db.create_store("t-1")
    worker, gate = local.worker(concurrency=1), Gate(local)
    worker.consumer("notes", E)(gate)
    with local.running(worker):
        wait_for_feed(local, worker, "t-0", "t-1")
        store.update_subscription("notes", ack_timeout=4)
        wait_for_feed(local, worker, "t-0", "t-1")
        write(busy)
        local.until(gate.entered.is_set)
        write(store)
        local.until(lambda: not store.subscription_info("notes").in_flight)
        with store.consume("notes") as consumer:
            assert next(consumer).attempt == 1
        gate.opened.set()


def test_stop_stores_the_acks_and_returns_the_other_events(rig: Harness) -> None:
    store, worker = rig.db.create_store("t-1"), rig.worker()
    worker.consumer("notes", E)(lambda *given: rig.note(*given) or worker.stop())
    with rig.running(worker) as run:
        wait_for_feed(rig, worker, "t-1")
        write(store, count=5)
        run.result()
    info = store.subscription_info("notes")
    assert (rig.handled, info.lag, info.in_flight) == ([("t-1", 1)], 4, 0)
    assert not node_of(rig.local_db).feeds.feeds


@pytest.mark.usefixtures("never_detach")
def test_a_handler_cannot_write_to_a_recreated_store_with_the_same_id(local: Harness) -> None:
    store, worker, errors = local.db.create_store("t-1"), local.worker(), list[Exception]()
    gate = Gate(local)

    @worker.consumer("notes", E)
    def reply(own: Any, event: Any) -> None:
        gate(own, event)
        try:
            own.append("s", NewEvent("Reply"))
        except pyesdb.StoreRemoved as error:
            errors.append(error)

    with local.running(worker):
        wait_for_feed(local, worker, "t-1")
        worker._run.schedule.find("t-1").store = None  # as after the worker has closed the store
        write(store)
        local.until(gate.entered.is_set)
        local.db.remove_store("t-1", purge=True)
        successor = local.db.create_store("t-1")
        gate.opened.set()
        local.until(lambda: errors or successor.stats().events)
    assert successor.stats().events == 0


def test_events_claimed_in_a_lost_answer_are_delivered_before_their_lease_ends(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    answering = (merged_feed, "join") if chosen.processes > 1 else (feeds.FeedClient, "pull")
    answer, lost = getattr(*answering), list[Any]()
    with (
        serving(local.db, authenticate=lambda _: Identity("worker")) as server,
        through_proxy(server.port) as proxy,
        pyesdb.open(server.url()) as db,
    ):
        store = db.create_store("t-1")

        def lose_first_claim(*arguments: Any) -> Any:
            pulled = answer(*arguments)
            if pulled and pulled.commits and not lost:
                lost.append(pulled)
                proxy.cut()
            return pulled

        monkeypatch.setattr(*answering, lose_first_claim)
        worker = Worker(proxy.url, prefix="t-")
        gate = worker.consumer("notes", E, ack_timeout=3600)(Gate(local))
        gate.opened.set()
        with local.running(worker):
            wait_for_feed(local, worker, "t-1")
            write(store)
            local.until(lambda: lost)
            write(store)
            local.until(lambda: reaches(len(local.handled), 2))
    assert [(event.position, event.attempt) for event in gate.events] == [(1, 1), (2, 1)]


@pytest.mark.parametrize("is_fed", [False, True])
def test_an_error_text_with_a_lone_surrogate_is_stored_as_the_reason(
    local: Harness, caplog: pytest.LogCaptureFixture, *, is_fed: bool
) -> None:
    caplog.set_level("CRITICAL", "pyesdb")  # a parallel run cannot report a log with this text
    store, worker = local.db.create_store("t-1"), local.worker()

    @worker.consumer("notes", E, max_retries=0)
    def fail(*_: Any) -> None:
        raise ValueError("half \ud83d")

    if not is_fed:
        write(store)
    with local.running(worker):
        if is_fed:
            wait_for_feed(local, worker, "t-1")
            write(store)
        local.until(lambda: any(info.parked for info in store.subscriptions()))
    assert next(store.parked("notes")).reason == "ValueError: half ?"


@pytest.mark.parametrize("is_remote", [False, True])
def test_closing_the_database_stores_the_acks(
    local: Harness, monkeypatch: pytest.MonkeyPatch, *, is_remote: bool
) -> None:
    monkeypatch.setattr(FedClaims, "take_unsent", lambda *_: [])
    monkeypatch.setattr("pyesdb.worker.running.CLOSING_S", 100)
    store = local.db.create_store("t-1")
    with ExitStack() as stack:
        if is_remote:
            server = serving(local.db, authenticate=lambda _: Identity("worker"))
            local.target = stack.enter_context(server).url()
        local.target = pyesdb.open(local.target)
        worker = local.worker()
        worker.consumer("notes", E, ack_timeout=3600)(local.note)
        with pytest.raises(pyesdb.DatabaseClosed), local.running(worker) as run:  # noqa: PT012
            wait_for_feed(local, worker, "t-1")
            write(store)
            local.until(lambda: local.handled)
            local.target.close()
            run.result()
    assert store.subscription_info("notes").in_flight == 0


def test_a_cancelled_worker_returns_the_claims_of_its_last_request(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed, "CANCELLED_S", 100)
    local.is_async = True
    store, worker, pull = local.db.create_store("t-1"), local.worker(), feeds.FeedClient.pull
    worker.consumer("notes", E, ack_timeout=3600)(local.note)

    async def run() -> None:
        task, loop = asyncio.create_task(worker.run()), asyncio.get_running_loop()

        def cancel_before_answer(client: Any, request: Any) -> Any:
            pulled = pull(client, request)
            if pulled and pulled.commits:
                loop.call_soon_threadsafe(task.cancel)
                until(lambda: worker._run._stopped)
            return pulled

        monkeypatch.setattr(feeds.FeedClient, "pull", cancel_before_answer)
        await asyncio.to_thread(until, lambda: is_fed(local, "t-1"))
        write(store)
        await asyncio.wait([task])

    asyncio.run(run())
    info = store.subscription_info("notes")
    assert (local.handled, info.lag, info.in_flight) == ([], 1, 0)


def test_the_last_acks_of_other_stores_are_stored_although_one_store_fails(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    stores, worker = (
        [local.db.create_store(f"t-{n}") for n in range(3)],
        local.worker(concurrency=1),
    )
    worker.consumer("notes", E, ack_timeout=3600)(local.note)
    store_settlements = Poller.store_settlements

    async def fail_for_first(poller: Poller, job: Any) -> None:
        if job.tenant.store_id == "t-0":
            raise pyesdb.Corrupt("The file is damaged.")
        await store_settlements(poller, job)

    with local.running(worker):
        wait_for_feed(local, worker, "t-0", "t-1", "t-2")
        monkeypatch.setattr(FedClaims, "take_unsent", lambda *_: [])
        for store in stores:
            write(store)
        local.until(lambda: reaches(len(local.handled), 3))
        monkeypatch.setattr(Poller, "store_settlements", fail_for_first)
    assert [store.subscription_info("notes").in_flight for store in stores] == [1, 0, 0]
