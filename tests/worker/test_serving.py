"""A worker serves the stores as they come and go, and one tenant cannot stop another."""

import sqlite3
import threading
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.projections import AsyncProjection, HandlerFailed
from pyesdb.testing import frozen_clock
from pyesdb.worker import AsyncWorker, Defer, Worker
from pyesdb.worker.consumers import turns
from pyesdb.worker.scheduling import schedule
from tests.support.waiting import equals, reaches
from tests.support.worker.harness import Harness, counting, result_of

E = select.event_type("E")


def write(store: Any, count: int = 1, stream: str = "s") -> None:
    store.append(stream, [NewEvent("E") for _ in range(count)])


def test_old_and_new_stores_are_served(rig: Harness) -> None:
    old = rig.db.create_store("t-old")
    write(old, 2)
    write(rig.db.create_store("other"))
    worker = rig.worker()
    worker.consumer("notes", E)(rig.note)
    worker.projection(rig.projection(), into=rig.into)
    with rig.running(worker):
        rig.until(lambda: reaches(len(rig.handled), 2) and reaches(rig.count("t-old"), 2))
        write(rig.db.create_store("t-new"))
        write(old)
        rig.until(
            lambda: reaches((len(rig.handled), rig.count("t-old"), rig.count("t-new")), (4, 3, 1))
        )
        assert worker.status().stores == 2
    assert sorted(rig.handled) == [("t-new", 1), ("t-old", 1), ("t-old", 2), ("t-old", 3)]
    info = old.subscription_info("notes")
    assert (info.lag, info.in_flight) == (0, 0)
    assert rig.db.store("other").subscriptions() == []


def test_a_worker_releases_stores_and_serves_them_again(rig: Harness) -> None:
    db, worker = rig.db, rig.worker(tags=["paid"])
    worker.consumer("notes", E, ack_timeout=1)(rig.note)  # a removal may precede the last ack
    db.save_template("plan", tags=["paid"])
    store = db.create_store("t-1", template="plan")
    changes = [
        (lambda: db.freeze_store("t-1"), lambda: db.thaw_store("t-1")),
        (lambda: db.remove_store("t-1"), lambda: db.recover_store("t-1")),
        (
            lambda: db.save_template("plan", tags=[]),
            lambda: db.save_template("plan", tags=["paid"]),
        ),
    ]
    with rig.running(worker):
        for position, (leave, come_back) in enumerate(changes, 1):
            rig.until(lambda: equals(worker.status().stores, 1))
            leave()
            rig.until(lambda: equals(worker.status().stores, 0))
            come_back()
            write(store)
            rig.until(lambda: ("t-1", position) in rig.handled)  # noqa: B023
        db.remove_store("t-1", purge=True)
        rig.handled.clear()
        write(db.create_store("t-1", tags=["paid"]))
        rig.until(lambda: ("t-1", 1) in rig.handled and not worker.status().failures)


def test_a_failing_handler_is_retried_parked_and_reported(rig: Harness) -> None:
    worker, broken = rig.worker(concurrency=1), {"t-bad"}

    @worker.consumer("notes", E, max_retries=1)
    def note(store: Any, event: Any) -> None:
        if store.id in broken:
            raise ValueError("no mail server")
        rig.note(store, event)

    bad = rig.db.create_store("t-bad")
    write(bad)
    with rig.running(worker):
        rig.until(lambda: any(info.parked for info in bad.subscriptions()))
        write(rig.db.create_store("t-good"))
        rig.until(lambda: equals(rig.handled, [("t-good", 1)]))
        [failure] = worker.status().failures
        assert (failure.store_id, failure.name, failure.count) == ("t-bad", "notes", 2)
        assert failure.error == "ValueError: no mail server"
        broken.clear()
        bad.replay_parked("notes")  # it appends no event, but must wake the tenant
        rig.until(lambda: ("t-bad", 1) in rig.handled and not worker.status().failures)


def test_the_status_shows_a_handler_that_hangs(local: Harness) -> None:
    worker, began, may_end = local.worker(), threading.Event(), threading.Event()
    worker.consumer("notes", E)(lambda *_: began.set() or may_end.wait(60))
    write(local.db.create_store("t-1"))
    with local.running(worker):
        local.until(began.is_set)
        [turn] = worker.status().turns
        assert (turn.store_id, turn.name) == ("t-1", "notes")
        local.until(lambda: worker.status().turns[0].duration > turn.duration)
        may_end.set()
        local.until(lambda: not worker.status().turns)


def test_a_failure_ends_when_its_event_is_discarded(local: Harness) -> None:
    store, worker = local.db.create_store("t-1"), local.worker()
    worker.consumer("notes", E, max_retries=0)(lambda *_: 1 / 0)
    write(store)
    with local.running(worker):
        local.until(lambda: any(info.parked for info in store.subscriptions()))
        assert worker.status().failures
        store.discard_parked("notes")
        local.until(lambda: not worker.status().failures)


def test_a_failing_projection_is_retried(rig: Harness) -> None:
    folder, worker = rig.folder / "missing", rig.worker(concurrency=1)
    worker.projection(
        rig.projection(), into=lambda id_: folder / "bad.db" if id_ == "t-bad" else rig.into(id_)
    )
    write(rig.db.create_store("t-bad"))
    with rig.running(worker):
        rig.until(lambda: worker.status().failures)
        [first] = worker.status().failures
        write(rig.db.create_store("t-good"))
        rig.until(lambda: rig.count("t-good") and worker.status().failures[0].count > first.count)
        assert worker.status().failures[0].since == first.since
        assert "cannot be opened" in first.error
        assert f"Create the directory {str(folder)!r}" in first.error
        folder.mkdir()
        rig.until(lambda: not worker.status().failures)
    assert (folder / "bad.db").exists()


def test_the_events_of_a_lost_consumer_are_delivered_when_its_lease_ends(local: Harness) -> None:
    store, worker = local.db.create_store("t-1"), local.worker()
    worker.consumer("notes", E, ack_timeout=1.2)(local.note)
    store.save_subscription("notes", E, ack_timeout=1.2)
    write(store)
    with store.consume("notes") as stuck:
        assert stuck.get(0)
        with local.running(worker):
            local.until(lambda: local.handled)


def test_wait_for_says_where_to_find_the_error_of_a_read_model(
    local: Harness, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    worker, counts, store = local.worker(), counting(), local.db.create_store("t-1")
    worker.projection(counts, into=tmp_path / "missing" / "read.db")
    write(store)
    with local.running(worker):
        local.until(lambda: worker.status().failures and "missing/read.db" in caplog.text)
        with pytest.raises(pyesdb.DeadlineExceeded, match=r"Its log and Worker\.status"):
            counts.wait_for(store, tmp_path / "read.db", 1, timeout=0)


def test_a_deferred_event_wakes_its_idle_tenant(rig: Harness) -> None:
    worker, calls = rig.worker(), list[datetime]()

    @worker.consumer("reminders", E)
    def remind(store: Any, event: Any) -> Defer | None:
        calls.append(datetime.now(UTC))
        return Defer(calls[0] + timedelta(seconds=0.3)) if len(calls) == 1 else None

    write(rig.db.create_store("t-1"))
    with rig.running(worker):
        rig.until(lambda: reaches(len(calls), 2))
    assert calls[1] >= calls[0] + timedelta(seconds=0.3)


def test_a_backlog_does_not_occupy_the_only_thread(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schedule, "TURN_S", 0.0)
    worker, counts = local.worker(concurrency=1), counting()
    counts.batch = 1
    counts.on("F")(lambda _, event: local.handled.append((f"projected {event.store}", 0)))
    worker.consumer("notes", select.event_type("F"))(local.note)
    worker.projection(counts, into=local.into)
    local.db.create_store("t-large").append("s", [NewEvent("F") for _ in range(20)])
    local.db.create_store("t-small").append("s", NewEvent("F"))
    worker.run_until_idle()
    order = [name for name, _ in local.handled]
    assert len(order) == 42
    assert {"t-small", "projected t-small"} <= set(order[:12])


def test_stop_finishes_the_event_in_flight_and_returns_the_others(rig: Harness) -> None:
    store, worker = rig.db.create_store("t-1"), rig.worker()
    write(store, 5)

    @worker.consumer("notes", E)
    def note(store: Any, event: Any) -> None:
        worker.stop()
        rig.note(store, event)

    result_of(worker.run())
    info = store.subscription_info("notes")
    assert (rig.handled, info.lag, info.in_flight) == ([("t-1", 1)], 4, 0)


def test_an_idle_store_has_no_open_files(local: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    from pyesdb.embedded.database import node_of

    monkeypatch.setattr("pyesdb.worker.scheduling.schedule.OPEN_S", 0.05)
    worker = local.worker()
    worker.consumer("notes", E)(local.note)
    worker.projection(local.projection(), into=local.into)
    for number in range(3):
        write(local.db.create_store(f"t-{number}"))
    node = node_of(local.db)
    with local.running(worker):
        local.until(lambda: reaches(len(local.handled), 3))
        local.until(
            lambda: not [one for one in node.open_stores.all() if one.store_id != "default"]
        )
        assert "pyesdb-poll" not in [thread.name for thread in threading.enumerate()]


def test_a_store_that_is_closed_between_turns_has_no_events_in_flight(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Acks that are sent in the background would open the store again, beyond the limit."""
    monkeypatch.setattr(schedule, "TURN_S", 0.0)
    monkeypatch.setattr("pyesdb.worker.scheduling.schedule.OPEN_MAX", 0)
    stores, worker, held = (
        [local.db.create_store(f"t-{n}") for n in "ab"],
        local.worker(concurrency=1),
        [],
    )

    @worker.consumer("notes", E)
    def note(store: Any, event: Any) -> None:
        others = [other for other in stores if other.id != store.id]
        held.append(sum(info.in_flight for info in others[0].subscriptions()))

    for store in stores:
        write(store, 3)
    worker.run_until_idle()
    assert held == [0] * 6


def test_unselected_events_do_not_count_as_lag(local: Harness) -> None:
    store, worker = local.db.create_store("t-1"), local.worker()
    worker.consumer("notes", E)(local.note)
    store.append("s", NewEvent("Other"))
    with local.running(worker):
        local.until(lambda: equals([info.lag for info in store.subscriptions()], [0]))


def test_declared_settings_are_applied_and_a_changed_selector_is_refused(local: Harness) -> None:
    same, other = local.db.create_store("t-same"), local.db.create_store("t-other")
    same.save_subscription("notes", E, max_retries=3, window=7)
    other.save_subscription("notes", select.everything)
    write(same), write(other)
    worker = local.worker()
    worker.consumer("notes", E, max_retries=5)(local.note)
    with local.running(worker):
        local.until(lambda: local.handled and worker.status().failures)
        assert "Give the consumer a new name" in worker.status().failures[0].error
    settings = same.subscription_info("notes").settings
    assert (local.handled, settings["max_retries"], settings["window"]) == ([("t-same", 1)], 5, 7)


def test_closing_the_database_ends_the_worker(local: Harness) -> None:
    local.target = pyesdb.open(local.target)
    local.db.create_store("t-1")
    worker = local.worker()
    worker.consumer("notes", E)(local.note)
    with pytest.raises(pyesdb.DatabaseClosed), local.running(worker) as run:  # noqa: PT012
        local.until(lambda: worker.status().stores)
        local.target.close()
        run.result()


# -- for tests


def test_run_until_idle_handles_events_that_handlers_append(rig: Harness) -> None:
    worker = rig.worker()
    rig.db.create_store("t-1").append("s", NewEvent("Count", {"left": 3}))

    @worker.consumer("countdown", select.event_type("Count"))
    def count_down(store: Any, event: Any) -> Any:
        left = event.json()["left"]
        return store.append("s", NewEvent("Count", {"left": left - 1}) if left else NewEvent("E"))

    worker.projection(rig.projection(), into=rig.into)
    result_of(worker.run_until_idle())
    assert rig.count("t-1") == 1


def test_run_until_idle_raises_the_error_of_a_handler(rig: Harness) -> None:
    store, worker, divisor = rig.db.create_store("t-1"), rig.worker(), [0]
    worker.consumer("divide", E)(lambda _, event: rig.handled.append(event.attempt / divisor[0]))
    write(store)
    with pytest.raises(ZeroDivisionError, match="consumer 'divide' of store 't-1'"):
        result_of(worker.run_until_idle())
    divisor[0] = 1
    result_of(worker.run_until_idle())
    assert rig.handled == [1]


def test_run_until_idle_leaves_a_deferred_event_until_the_clock_is_moved(local: Harness) -> None:
    worker = local.worker()
    with frozen_clock(datetime(2100, 1, 1, tzinfo=UTC)) as clock:

        @worker.consumer("reminders", E)
        def remind(store: Any, event: Any) -> Defer | None:
            due = event.created + timedelta(days=1)
            return Defer(due) if clock.now < due else local.note(store, event)

        write(local.db.create_store("t-1"))
        for hours, handled in (0, []), (23, []), (1, [("t-1", 1)]):
            clock.move(hours=hours)
            worker.run_until_idle()
            assert local.handled == handled


def test_a_bare_future_time_fails_and_a_past_one_acknowledges(rig: Harness) -> None:
    store = rig.db.create_store("t-1")
    worker = rig.worker()
    results = [datetime(2000, 1, 1, tzinfo=UTC), datetime(2200, 1, 1, tzinfo=UTC)]
    worker.consumer("reminders", E)(lambda *_: results.pop())
    write(store)
    with pytest.raises(pyesdb.RequestError, match=r"Return Defer\(time\)"):
        result_of(worker.run_until_idle())
    result_of(worker.run_until_idle())
    assert (results, result_of(worker.lag("reminders"))) == ([], 0)


@pytest.mark.parametrize("until", [datetime(2000, 1, 1, tzinfo=UTC), timedelta(0)], ids=str)
def test_a_handler_that_keeps_deferring_to_the_past_is_slowed_down(
    local: Harness, caplog: pytest.LogCaptureFixture, until: datetime | timedelta
) -> None:
    worker, calls = local.worker(), list[int]()

    @worker.consumer("reminders", E)
    def remind(store: Any, event: Any) -> Defer | None:
        calls.append(event.position)
        return Defer(until) if len(calls) < 50 else None

    with frozen_clock(datetime(2100, 1, 1, tzinfo=UTC)) as clock:
        write(store := local.db.create_store("t-1"), 4)
        worker.run_until_idle()
        assert len(calls) == 4 * (turns.PAST_DEFERS_MAX + 1)
        assert store.subscription_info("reminders").deferred == 4
        clock.move(seconds=1)
        worker.run_until_idle()
        assert store.subscription_info("reminders").deferred == 0
    assert caplog.text.count("keeps deferring event") == 1


@pytest.mark.not_on("siblings", reason="it stops the clock of process 0 only")
def test_a_delay_counts_from_the_creation_of_each_event(rig: Harness) -> None:
    worker = rig.worker()
    worker.consumer("reminders", E, delay=timedelta(days=1))(rig.note)
    with frozen_clock(datetime(2100, 1, 1, tzinfo=UTC)) as clock:
        store = rig.db.create_store("t-1")
        write(store)
        clock.move(hours=12)
        write(store)
        for hours, count in (11, 0), (1, 1), (12, 2):
            clock.move(hours=hours)
            result_of(worker.run_until_idle(rig.target))
            assert rig.handled == [("t-1", 1), ("t-1", 2)][:count]
    for wrong in 0, -1, "soon":
        with pytest.raises(pyesdb.RequestError, match="delay"):
            worker.consumer("other", E, delay=wrong)


def test_a_delay_is_measured_by_the_clock_of_the_store(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turns, "now_us", lambda: 0)
    worker = local.worker()
    worker.consumer("reminders", E, delay=timedelta(days=1))(local.note)
    with frozen_clock(datetime(2100, 1, 1, tzinfo=UTC)) as clock:
        write(local.db.create_store("t-1"))
        worker.run_until_idle()
        assert local.handled == []
        clock.move(days=1)
        worker.run_until_idle(timeout=20)
    assert local.handled == [("t-1", 1)]


def test_run_until_idle_gives_up_on_endless_work(local: Harness) -> None:
    worker = local.worker()
    worker.consumer("echo", E)(lambda store, _: write(store))
    write(local.db.create_store("t-1"))
    with pytest.raises(pyesdb.DeadlineExceeded, match="not idle"):
        worker.run_until_idle(timeout=0.1)


def test_run_until_idle_allows_a_handler_to_remove_its_store(local: Harness) -> None:
    worker = local.worker()
    worker.consumer("leave", E)(lambda store, _: local.db.remove_store(store.id))
    write(local.db.create_store("t-1"), 2)
    worker.run_until_idle()
    assert "t-1" not in local.db.list_stores()


# -- rebuilding


def test_a_rebuild_covers_all_stores(rig: Harness) -> None:
    worker, shared, steps = rig.worker(), rig.folder / "all.db", []
    worker.projection(rig.projection(), into=shared)
    for number in (1, 2):
        write(rig.db.create_store(f"t-{number}"), number)
    result_of(worker.run_until_idle())
    rig.db.freeze_store("t-2")
    with closing(sqlite3.connect(shared, isolation_level=None)) as connection:
        connection.execute("UPDATE counts SET n = 99")
        result_of(worker.rebuild("counts", on_progress=lambda *step: steps.append(step)))
        rows = connection.execute("SELECT store, n FROM counts ORDER BY store").fetchall()
    assert rows == [("t-1", 1), ("t-2", 2)]
    assert steps == [(0, 2), (1, 2), (2, 2)]


def test_a_failed_rebuild_names_its_store(local: Harness) -> None:
    worker, counts = local.worker(), counting()
    counts.on("Bad")(lambda *_: 1 / 0)
    worker.projection(counts, into=local.into)
    local.db.create_store("t-1").append("s", NewEvent("Bad"))
    with pytest.raises(HandlerFailed, match="In store 't-1'"):
        worker.rebuild("counts")


# -- mistakes


async def awaited(store: Any, event: Any) -> None:
    pass


@pytest.mark.parametrize(
    ("mistake", "said"),
    [
        (lambda w: Worker(prefix=1), "prefix must be"),
        (lambda w: Worker(tags="paid"), "not a single string"),
        (lambda w: Worker(concurrency=0), "concurrency must be"),
        (lambda w: AsyncWorker(7), "needs an open AsyncDatabase"),
        (lambda w: w.consumer("n", "E"), "selector"),
        (lambda w: w.consumer("n", E, retries=1), "max_retries"),
        (lambda w: w.consumer("n", E, after=5), "own positions"),
        (lambda w: w.consumer("n", E)(awaited), "needs AsyncWorker"),
        (lambda w: [w.consumer("n", E)(print) for _ in "ab"], "already has"),
        (lambda w: w.projection(counting(AsyncProjection), into="a.db"), "needs a Projection"),
        (lambda w: w.projection(counting(), into=7), "not a read model"),
        (lambda w: w.projection(counting(), into=type("Connection", (), {})()), "one connection"),
        (lambda w: w.rebuild("nothing"), "no projection named"),
        (lambda w: w.run(), "nothing to do"),
    ],
)
def test_a_wrong_declaration_is_refused(local: Harness, mistake: Any, said: str) -> None:
    with pytest.raises(pyesdb.RequestError, match=said):
        mistake(local.worker())


def test_a_sync_handler_that_returns_an_awaitable_is_an_error(local: Harness) -> None:
    store, worker = local.db.create_store("t-1"), local.worker()
    worker.consumer("n", E)(lambda *given: awaited(*given))  # noqa: PLW0108
    write(store)
    with pytest.raises(pyesdb.RequestError, match="returned an awaitable"):
        worker.run()
    assert store.subscription_info("n").lag == 1
