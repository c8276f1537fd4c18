"""One store's `setup`, lock or transaction does not block the other stores of a read model."""

import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress
from math import inf
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.projections.one_store import access
from pyesdb.projections.transactions import open_model, setups
from tests.support.projections.kits import LONGEST_S, TABLE, Kit
from tests.support.projections.turns import POSTGRES, SHARED, Workers, on
from tests.support.waiting import until

COLUMN = "ALTER TABLE totals ADD COLUMN IF NOT EXISTS note TEXT"


def counting_setups(kit: Kit, calls: list[int], statement: str = TABLE) -> Any:
    projection, hook = kit.projection(), kit.hook(statement)
    projection.setup(lambda tx: calls.append(1) or hook(tx))
    return projection


@contextmanager
def holding(kit: Kit, statement: str) -> Generator[None]:
    """Keep a PostgreSQL transaction open that has run this statement."""
    import psycopg

    with psycopg.connect(kit.url) as holder:
        holder.execute("SET idle_in_transaction_session_timeout = '30s'")
        holder.execute(statement.encode())
        yield


@on(*SHARED)
def test_setup_runs_for_each_new_store_and_if_a_table_is_missing(workers: Workers) -> None:
    kit, calls = workers.kit, list[int]()
    worker = workers.new(counting_setups(kit, calls))
    worker.start("abc")
    kit.call(kit.call(kit.db.store, "c").append, "c", NewEvent("Counted", {}))
    for _ in range(2):
        assert worker.run(worker.change("c"))[0].error
    assert len(calls) == 3
    kit.change("DROP TABLE totals")
    change = worker.append("b", 1)
    assert worker.run(change)[0].error
    worker.finish(change)
    assert (len(calls), kit.totals()) == (4, {"b": (1, 1)})
    restarted = workers.new(counting_setups(kit, calls))
    restarted.finish(restarted.change("a"), restarted.change("b"))
    assert len(calls) == 5


def test_setup_runs_in_each_read_model(workers: Workers) -> None:
    kit, calls = workers.kit, list[int]()
    worker = workers.new(counting_setups(kit, calls), lambda name: kit.folder / f"{name}.db")
    worker.start("abc")
    assert len(calls) == 3


@on(*POSTGRES)
def test_the_setup_of_a_worker_is_postponed_during_a_long_transaction(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    kit, calls = workers.kit, list[int]()
    workers.new().start("ab")
    worker = workers.new(counting_setups(kit, calls, COLUMN))
    changes = [worker.append(store_id, 1) for store_id in "ab"]
    monkeypatch.setattr(setups, "WAIT_S", 0.01)
    with holding(kit, "SELECT * FROM totals"):
        with monkeypatch.context() as patch:
            patch.setattr(setups, "PAUSE_FACTOR", inf)
            results = worker.run(*changes)
        assert ([(r.blocked, r.error) for r in results], len(calls)) == ([(True, None)] * 2, 1)
    for attempts in worker.turns._projections["totals"].setups.values():  # pyright: ignore[reportPrivateUsage]
        attempts.not_before = 0
    worker.finish(*changes)
    assert (len(calls), kit.totals()) == (2, dict.fromkeys("ab", (1, 1)))


@on("psycopg", "async-psycopg-pool", "alchemy-postgres")
@pytest.mark.parametrize("call", ["catch_up", "rebuild"])
def test_the_setup_of_a_projector_is_postponed_during_a_long_transaction(
    workers: Workers, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    kit, calls = workers.kit, list[int]()
    kit.catch_up(kit.projection())
    kit.append("a", 1)
    monkeypatch.setattr(setups, "WAIT_S", 0.01)
    with holding(kit, "SELECT * FROM totals"):
        running = kit.pool.submit(getattr(kit, call), counting_setups(kit, calls, COLUMN))
        until(lambda: len(calls) > 2 or running.done())
        assert (kit.totals(), running.done()) == ({}, False)
    assert running.result(LONGEST_S).position == 1
    assert kit.rows("SELECT n, note FROM totals") == [(1, None)]


@on(*POSTGRES)
def test_a_store_with_a_blocked_handler_is_moved_out_of_the_shared_transaction(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, kit = workers.new(), workers.kit
    worker.start("abc")
    worker.finish(worker.append("b", 1))
    changes = [worker.append(store_id, 1) for store_id in "abc"]
    monkeypatch.setattr("pyesdb.projections.many_stores.model_turn.BLOCKED_S", 0.5)
    with holding(kit, "SELECT * FROM totals FOR UPDATE"):
        a, b, c = worker.run(*changes)
        assert (a.wait_s, c.wait_s, b.wait_s, b.model, b.error) == (inf, inf, 0, None, None)
    worker.finish(changes[1])
    assert kit.totals() == {"a": (1, 1), "b": (2, 2), "c": (1, 1)}


@on("psycopg")
def test_a_handler_that_catches_the_lock_timeout_skips_no_event(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    kit = workers.kit
    careful, calls = kit.projection(), list[str]()

    @careful.on("Risky")
    def count(tx: Any, event: Any) -> None:
        calls.append(event.store)
        with suppress(Exception), tx.transaction():
            careful.handler("Counted")(tx, event)

    worker = workers.new(careful)
    worker.start("ab")
    worker.finish(worker.append("b", 1))
    changes = [worker.append("a", 1, type="Risky"), worker.append("b", 1, 1, 1, type="Risky")]
    monkeypatch.setattr("pyesdb.projections.many_stores.model_turn.BLOCKED_S", 0.5)
    with holding(kit, "SELECT * FROM totals FOR UPDATE"):
        assert [result.position for result in worker.run(*changes)] == [1, 1]
    assert calls.count("b") == 1  # each further event would hold up the other store again
    worker.finish(changes[1])
    assert kit.totals() == {"a": (1, 1), "b": (4, 4)}


@on("psycopg")
def test_a_blocked_batch_handler_waits_only_once(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    kit = workers.kit
    batching, sizes = kit.projection(), list[int]()

    @batching.on_batch("Many")
    def count(tx: Any, events: Any) -> None:
        sizes.append(len(events))
        for event in events:
            batching.handler("Counted")(tx, event)

    worker = workers.new(batching)
    worker.start("ab")
    worker.finish(worker.append("b", 1))
    changes = [worker.append("a", 1), worker.append("b", 1, 1, type="Many")]
    monkeypatch.setattr("pyesdb.projections.many_stores.model_turn.BLOCKED_S", 0.5)
    with holding(kit, "SELECT * FROM totals FOR UPDATE"):
        assert [(r.position, r.error) for r in worker.run(*changes)] == [(1, None)] * 2
    worker.finish(changes[1])
    assert (sizes, kit.totals()) == ([2, 2], {"a": (1, 1), "b": (3, 3)})


@on("sqlite", "alchemy-sqlite", "psycopg", "psycopg-pool", "alchemy-postgres")
def test_forget_waits_for_a_workers_transaction(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    kit, inside, leave = workers.kit, threading.Event(), threading.Event()
    worker = workers.new(workers.calling(lambda *_: inside.set() or leave.wait(LONGEST_S)))
    worker.start("a")

    async def pause(**_: object) -> None:
        leave.set()

    monkeypatch.setattr(open_model, "pause", pause)
    monkeypatch.setattr(access, "FORGET_WAIT_S", LONGEST_S)
    turn = kit.pool.submit(worker.finish, worker.append("a", 1))
    try:
        assert inside.wait(LONGEST_S)
        assert kit.projection().forget("a", kit.target)
    finally:
        leave.set()
    turn.result()
    assert (kit.totals(), kit.checkpoint()) == ({}, [])
