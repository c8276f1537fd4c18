"""A worker's rebuilds delay no other store, and cost it few statements."""

import asyncio
import threading
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from math import inf
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.projections import CheckpointsLost, Projection
from pyesdb.projections.drivers.postgres import PostgresModel
from pyesdb.projections.many_stores.rebuild_step import RebuildStep
from pyesdb.projections.rebuilds.guard import RebuildGuard
from pyesdb.projections.transactions import setups
from pyesdb.worker import AsyncWorker, SomeStoresFailed, Worker
from pyesdb.worker.scheduling import rebuild_shares
from tests.support.projections.kits import LONGEST_S, TABLE, Kit
from tests.support.projections.turns import Turns, Workers, on
from tests.support.waiting import equals, reaches, until

INDEX = "CREATE INDEX IF NOT EXISTS totals_n ON totals (n)"
WRITING = "DELETE FROM totals WHERE false"
"""It holds the table lock of a rebuild."""


def declare(kit: Kit, *statements: str, version: int = 2) -> Any:
    projection = kit.projection(version=version, auto_rebuild=True)
    projection.setup(kit.hook("; ".join([TABLE, *statements])))
    return projection


def new_worker(kit: Kit, projection: Any, **options: Any) -> Any:
    worker: Any = (AsyncWorker if kit.is_async else Worker)(kit.db, prefix="t-", **options)
    worker.projection(projection, into=kit.target)
    return worker


def append(kit: Kit, store_id: str, count: int = 1) -> None:
    store = kit.call(kit.db.store, store_id)
    kit.call(store.append, store_id, [NewEvent("Counted", {"n": 1})] * count)


def build(kit: Kit, counts: dict[str, int]) -> None:
    for store_id, count in counts.items():
        kit.call(kit.db.create_store, store_id)
        append(kit, store_id, count)
    kit.call(new_worker(kit, declare(kit, version=1)).run_until_idle)


def count_rebuilt(kit: Kit) -> int:
    return kit.rows("SELECT count(*) FROM pyesdb_checkpoint WHERE built = 2")[0][0]


@contextmanager
def running(kit: Kit, worker: Any) -> Generator[None]:
    run = kit.pool.submit(kit.call, worker.run)
    try:
        yield
    finally:
        worker.stop()
        run.result(LONGEST_S)


@contextmanager
def holding(kit: Kit, statement: str) -> Generator[None]:
    import psycopg

    with psycopg.connect(kit.url) as holder:
        holder.execute(statement.encode())
        yield


def block_large_stores(kit: Kit, projection: Any, may_end: threading.Event) -> set[str]:
    """Let the rebuilds of the large stores wait, with their locks. Returns those that began."""
    begun = set[str]()

    def wait(_: Any, event: Any) -> None:
        begun.add(event.store)
        may_end.wait()

    async def wait_async(_: Any, event: Any) -> None:
        begun.add(event.store)
        await asyncio.to_thread(may_end.wait)

    projection.on("Long")(wait_async if kit.is_async else wait)
    return begun


# -- threads and connections


@pytest.mark.slow
@on("psycopg", "async-psycopg-pool", "alchemy-postgres")
def test_other_stores_get_their_rows_during_eight_large_rebuilds(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rebuild_shares, "LARGE_EVENTS", 3)
    kit = workers.kit
    large = {f"t-large-{number}": 4 for number in range(8)}
    build(kit, {**large, "t-small": 1, "t-quiet": 1})
    for store_id in large:
        kit.call(kit.call(kit.db.store, store_id).append, "long", NewEvent("Long"))
    for store_id in "t-small", "t-quiet":
        kit.call(kit.db.freeze_store, store_id)
    projection = declare(kit, INDEX)
    may_end = threading.Event()
    begun = block_large_stores(kit, projection, may_end)
    with running(kit, new_worker(kit, projection)):
        try:
            until(lambda: begun)
            for store_id in "t-small", "t-quiet":
                kit.call(kit.db.thaw_store, store_id)
            kit.call(kit.db.create_store, "t-new")
            for store_id in "t-small", "t-new":
                append(kit, store_id)
            until(lambda: reaches(count_rebuilt(kit), 3))
            until(lambda: equals(kit.totals().get("t-new"), (1, 1)))
            until(lambda: equals(kit.totals()["t-small"], (2, 2)))
            assert len(begun) <= 4
        finally:
            may_end.set()
        until(lambda: reaches(count_rebuilt(kit), 11))
    assert [kit.totals()[store_id] for store_id in large] == [(4, 4)] * 8


@on("sqlite", "async-sqlite", "psycopg")
@pytest.mark.parametrize("concurrency", [1, 2, 8])
def test_run_until_idle_rebuilds_all_stores(
    workers: Workers, monkeypatch: pytest.MonkeyPatch, concurrency: int
) -> None:
    monkeypatch.setattr(rebuild_shares, "LARGE_EVENTS", 1)
    kit = workers.kit
    counts = {f"t-{number}": 1 + number % 2 for number in range(10)}
    build(kit, counts)
    kit.change("UPDATE totals SET n = 99")
    kit.call(new_worker(kit, declare(kit), concurrency=concurrency).run_until_idle)
    assert kit.totals() == {store_id: (count, count) for store_id, count in counts.items()}


def test_a_failing_rebuild_stays_one_failure(workers: Workers) -> None:
    kit = workers.kit
    build(kit, {"t-a": 1})
    kit.db.store("t-a").append("s", NewEvent("Broken"))
    attempts = list[int]()
    projection = declare(kit)

    @projection.on("Broken")
    def fail(_tx: Any, _event: Any) -> None:
        attempts.append(sum(failure.count for failure in worker.status().failures))
        raise ValueError

    worker = new_worker(kit, projection)
    with running(kit, worker):
        until(lambda: len(attempts) >= 3)
    assert attempts[:3] == [0, 1, 2]


# -- a blocked `setup`


@pytest.fixture
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(setups, "WAIT_S", 0.01)
    monkeypatch.setattr(setups, "PAUSE_FACTOR", 0)


def start_worker(workers: Workers, *statements: str) -> Turns:
    """Return a worker whose `setup` has succeeded on existing tables."""
    workers.new().start("a")
    turns = workers.new(declare(workers.kit, *statements, INDEX, version=0))
    turns.finish(turns.change("a"))
    workers.kit.call(workers.kit.db.create_store, "b")
    return turns


@on("psycopg", "async-psycopg-pool", "alchemy-postgres")
@pytest.mark.usefixtures("short_waits")
def test_a_new_store_skips_a_blocked_setup(workers: Workers) -> None:
    turns = start_worker(workers, "ALTER TABLE totals ADD COLUMN IF NOT EXISTS note TEXT")
    with holding(workers.kit, WRITING):
        turns.finish(turns.append("b", 1))
    assert workers.kit.totals() == {"b": (1, 1)}


@on("psycopg")
@pytest.mark.usefixtures("short_waits")
def test_the_removal_of_the_store_that_ran_setup_stalls_no_other(workers: Workers) -> None:
    turns = start_worker(workers)
    turns.start("c")
    turns.drop_store("c")
    with holding(workers.kit, WRITING):
        turns.finish(turns.append("b", 1))


@on("psycopg")
@pytest.mark.parametrize(
    "statement",
    ["UPDATE totals SET n = 0 WHERE false", "CREATE TABLE IF NOT EXISTS totals_a (n INT)"],
    ids=["row", "table"],
)
@pytest.mark.usefixtures("short_waits")
def test_a_new_store_waits_for_a_setup_that_may_serve_single_stores(
    workers: Workers, statement: str
) -> None:
    turns = start_worker(workers, statement)
    turns.start("c")  # this `setup` creates no table
    change = turns.append("b", 1)
    with holding(workers.kit, WRITING):
        [result] = turns.run(change)
        assert (result.blocked, result.error, workers.kit.totals()) == (True, None, {})
    turns.finish(change)


@on("psycopg")
@pytest.mark.usefixtures("short_waits")
def test_a_new_store_waits_for_a_setup_that_may_index_single_stores(workers: Workers) -> None:
    index = "CREATE UNIQUE INDEX IF NOT EXISTS totals_a ON totals (n) WHERE store = 'a'"
    turns = start_worker(workers, index)
    with holding(workers.kit, WRITING):
        assert turns.run(turns.append("b", 1))[0].blocked


@on("psycopg")
@pytest.mark.usefixtures("short_waits")
def test_a_new_store_waits_for_a_setup_that_has_not_run_in_this_process(workers: Workers) -> None:
    start_worker(workers)
    turns = workers.new(declare(workers.kit, INDEX, version=0))
    with holding(workers.kit, WRITING):
        assert turns.run(turns.append("b", 1))[0].blocked


@on("psycopg")
@pytest.mark.usefixtures("short_waits")
def test_a_store_whose_batch_fails_waits_for_the_skipped_setup(workers: Workers) -> None:
    kit = workers.kit
    kit.change("CREATE TABLE seen (store TEXT) PARTITION BY LIST (store)")
    workers.new().start("a")
    projection = declare(kit, INDEX, version=0)
    projection.also_writes("seen")
    projection.on("Seen")(lambda tx, _: tx.execute("INSERT INTO seen VALUES ('b')"))
    turns = workers.new(projection)
    turns.finish(turns.change("a"))
    kit.call(kit.db.create_store, "b")
    partition = "CREATE TABLE IF NOT EXISTS seen_b PARTITION OF seen FOR VALUES IN ('b')"
    projection.setup(kit.hook(f"{INDEX}; {partition}"))  # as if it had listed the stores
    change = turns.append("b", 1, type="Seen")
    with holding(kit, WRITING):
        for _ in range(2):
            [result] = turns.run(change)
            assert (result.blocked, result.error) == (True, None)
    turns.finish(change)
    assert kit.rows("SELECT store FROM seen") == [("b",)]


@on("psycopg")
@pytest.mark.usefixtures("short_waits")
def test_a_skipped_setup_still_refuses_a_store_whose_checkpoint_was_dropped(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    kit = workers.kit
    old = workers.new()
    old.start("b")
    old.finish(old.append("b", 1))
    kit.change("DELETE FROM pyesdb_checkpoint")
    turns = workers.new(declare(kit, INDEX, version=0))
    turns.start("c")
    monkeypatch.setattr(setups, "PAUSE_FACTOR", inf)
    with holding(kit, WRITING):
        turns.start("d")  # after its timeout, the next store does not try `setup`
        [result] = turns.run(turns.change("b"))
    assert (type(result.error), kit.totals()) == (CheckpointsLost, {"b": (1, 1)})


@on("sqlite", "psycopg")
def test_setup_runs_once_for_all_rebuilds(workers: Workers) -> None:
    kit = workers.kit
    build(kit, dict.fromkeys(["t-a", "t-b", "t-c"], 1))
    calls = list[None]()
    projection = declare(kit)
    projection.setup(lambda _: calls.append(None))
    kit.call(new_worker(kit, projection, concurrency=1).run_until_idle)
    assert (len(calls), count_rebuilt(kit)) == (1, 3)


# -- statements


@on("psycopg")
def test_a_worker_adds_three_statements_to_the_rebuild_of_a_store(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    kit = workers.kit
    build(kit, dict.fromkeys(["t-a", "t-b"], 1))
    turns = workers.new(declare(kit))
    turns.finish(turns.change("t-a"))
    statements = list[str]()
    rebuild = RebuildStep._rebuild  # pyright: ignore[reportPrivateUsage]

    async def rebuild_uncounted(step: RebuildStep) -> None:
        count = len(statements)
        await rebuild(step)
        del statements[count:]

    def count_calls(name: str) -> None:
        method = getattr(PostgresModel, name)

        def call(model: PostgresModel, statement: str, **values: object) -> object:
            statements.append(statement)
            return method(model, statement, **values)

        monkeypatch.setattr(PostgresModel, name, call)

    monkeypatch.setattr(RebuildStep, "_rebuild", rebuild_uncounted)
    for name in "execute", "fetch", "fetch_all":
        count_calls(name)
    assert turns.run(turns.change("t-b"), may_rebuild=False)[0].wait_s < inf
    turns.finish(turns.change("t-b"))
    assert (len(statements), count_rebuilt(kit)) == (3, 2)


@on("psycopg", "async-psycopg")
@pytest.mark.parametrize("is_asked", [False, True])
def test_rebuilds_share_a_session(
    workers: Workers, monkeypatch: pytest.MonkeyPatch, is_asked: bool
) -> None:
    kit = workers.kit
    build(kit, {f"t-{number}": 1 for number in range(6)})
    sessions = list[int]()
    begin = RebuildGuard.begin

    async def note_session(guard: RebuildGuard, previous: Any) -> None:
        await begin(guard, previous)
        sessions.append(guard.rows.model.tx.info.backend_pid)

    monkeypatch.setattr(RebuildGuard, "begin", note_session)
    worker = new_worker(kit, declare(kit), concurrency=1)
    kit.call(partial(worker.rebuild, "totals") if is_asked else worker.run_until_idle)
    assert (len(set(sessions[1:])), count_rebuilt(kit)) == (1, 6)


@on("psycopg", "async-psycopg-pool", "sqlite-connection")
def test_loaded_rows_of_several_stores_are_compared_in_one_session(workers: Workers) -> None:
    kit = workers.kit
    turns = workers.new(declare(kit))
    turns.start("abc")
    for store_id in "abc":
        kit.change(f"INSERT INTO totals VALUES ('{store_id}', '{store_id}', 7, 1)")
        turns.finish(turns.append(store_id, 7))
    assert kit.checkpoint() == [1, 1, 1]
    assert kit.totals() == dict.fromkeys("abc", (7, 1))
    if not kit.schema:  # a copy would outlast an erasure
        query = "SELECT name FROM sqlite_temp_master WHERE name GLOB 'pyesdb_check_*'"
        [(name,)] = kit.target.execute(query).fetchall()
        assert not kit.target.execute(f"SELECT * FROM {name}").fetchall()


@on("psycopg")
def test_a_failed_rebuild_leaves_no_lock_for_the_next_store(workers: Workers) -> None:
    kit = workers.kit
    build(kit, {f"t-{number}": 1 for number in range(4)})
    projection = Projection("totals")
    projection.owns("totals", store="store")

    @projection.on("Counted")
    def lock(tx: Any, event: Any) -> None:
        tx.execute("SET LOCAL lock_timeout = '5s'")  # without it, a regression would hang
        tx.execute("SELECT pg_advisory_lock(hashtext(current_schema()))")
        assert event.store != "t-1"
        tx.execute("SELECT pg_advisory_unlock_all()")

    with pytest.raises(SomeStoresFailed) as failed:
        new_worker(kit, projection).rebuild("totals", keep_going=True)
    assert list(failed.value.errors) == ["t-1"]


@on("psycopg")
def test_rebuilds_keep_their_prepared_statements(workers: Workers) -> None:
    kit = workers.kit
    build(kit, {f"t-{number}": 1 for number in range(9)})
    projection = Projection("totals", version=2)
    projection.owns("totals", store="store")
    plans = list[Any]()
    query = "SELECT max(generic_plans) FROM pg_prepared_statements WHERE statement ~ 'is_hom[e]'"
    projection.on("Counted")(lambda tx, _: plans.extend(tx.execute(query).fetchone()))
    kit.call(new_worker(kit, projection, concurrency=1).run_until_idle)
    assert plans[-1] >= 2


@on("psycopg")
def test_a_rebuild_does_not_wait_for_a_store_that_another_worker_holds(workers: Workers) -> None:
    kit = workers.kit
    build(kit, dict.fromkeys(["t-a", "t-b"], 1))
    turns = workers.new(declare(kit))
    turns.finish(turns.change("t-a"))
    with holding(kit, "SELECT FROM pyesdb_checkpoint WHERE store = 't-b' FOR UPDATE"):
        assert turns.run(turns.append("t-b", 1))[0].blocked
