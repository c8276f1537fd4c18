"""A worker keeps read models open between turns: what it must not repeat or leave behind."""

import sqlite3
from contextlib import ExitStack, closing
from typing import Any

import pytest

from pyesdb import NewEvent, select
from pyesdb.projections import Projection
from pyesdb.projections.many_stores import model_cache
from pyesdb.worker.projections import runner
from tests.support.projections.fixtures import Server, postgres  # noqa: F401
from tests.support.waiting import equals, reaches, until
from tests.support.worker.harness import Harness, counted


def test_setup_runs_again_only_for_a_new_read_model(local: Harness) -> None:
    counts, setups, worker = local.projection(), [], local.worker()
    table = counts.setup_hook
    counts.setup(lambda tx: setups.append(table(tx)))
    worker.projection(counts, into=local.into)
    store = local.db.create_store("t-1")
    with local.running(worker):
        for count, expected in (1, 1), (2, 1), (3, 2):
            if count == 3:
                local.into("t-1").unlink()
            store.append("s", NewEvent("E"))
            local.until(lambda: reaches(local.count("t-1"), count) and not worker.status().busy)  # noqa: B023
            assert (len(setups), worker.status().failures) == (expected, ())


@pytest.mark.slow
@pytest.mark.parametrize("pooled", [True, False])
def test_two_workers_fill_one_postgresql_table(
    local: Harness,
    postgres: Server,  # noqa: F811
    caplog: pytest.LogCaptureFixture,
    *,
    pooled: bool,
) -> None:
    import psycopg
    from psycopg_pool import ConnectionPool

    url, seen = postgres.url(postgres.schema()), Projection("seen")
    seen.owns("seen", store="store")

    @seen.setup
    def table(tx: Any) -> None:
        tx.execute("CREATE TABLE IF NOT EXISTS seen (store TEXT, position INT)")
        tx.execute("CREATE INDEX IF NOT EXISTS by_store ON seen (store)")

    @seen.on("E")
    def insert(tx: Any, event: Any) -> None:
        tx.execute("INSERT INTO seen VALUES (%s, %s)", (event.store, event.position))

    def rows() -> list[Any]:
        if reader.execute("SELECT to_regclass('seen')").fetchone() == (None,):
            return []
        return sorted(reader.execute("SELECT * FROM seen").fetchall())

    stores = [local.db.create_store(f"t-{number}") for number in range(6)]
    with ExitStack() as stack:
        reader = stack.enter_context(psycopg.connect(url, autocommit=True))
        into = stack.enter_context(ConnectionPool(url, min_size=2, open=True)) if pooled else url
        for _ in range(2):
            worker = local.worker()
            worker.projection(seen, into=into)
            stack.enter_context(local.running(worker))
        for store in stores * 10:
            store.append("s", NewEvent("E"))
        local.until(lambda: len(rows()) >= 60)
        assert rows() == [(store.id, position) for store in stores for position in range(1, 11)]
    assert "failed" not in caplog.text


@pytest.mark.parametrize("is_async", [False, True])
def test_a_locked_file_does_not_occupy_the_only_thread(
    local: Harness, monkeypatch: pytest.MonkeyPatch, *, is_async: bool
) -> None:
    monkeypatch.setattr("pyesdb.projections.drivers.sqlite.BUSY_S", 0.01)
    monkeypatch.setattr(runner, "CHECK_S", 0.0)
    monkeypatch.setattr(runner, "STALLED_S", 0.0)
    local.is_async = is_async
    worker = local.worker(concurrency=1)
    worker.projection(local.projection(), into=local.into)
    local.db.create_store("t-1").append("s", NewEvent("E"))
    with closing(sqlite3.connect(local.into("t-1"))) as writer:
        writer.execute("PRAGMA journal_mode = WAL")
        writer.execute("BEGIN IMMEDIATE")
        with local.running(worker):
            local.until(lambda: worker.status().failures)
            assert worker.status().failures[0].error.startswith("ProjectionBusy")
            local.db.create_store("t-2").append("s", NewEvent("E"))
            local.until(lambda: local.count("t-2"))
            writer.rollback()
            local.until(lambda: local.count("t-1") and not worker.status().failures)


@pytest.mark.slow
def test_a_blocked_connection_pool_blocks_nothing_else_and_locks_end_with_transactions(
    local: Harness,
    postgres: Server,  # noqa: F811
) -> None:
    import psycopg
    from psycopg_pool import ConnectionPool

    url, locks, holders = postgres.url(postgres.schema()), Projection("locks"), list[set[Any]]()
    query = "SELECT pid FROM pg_locks WHERE locktype = 'advisory'"
    locks.on("E")(lambda tx, _: holders.append(set(tx.execute(query))))
    worker, file = local.worker(concurrency=4), local.folder / "all.db"
    stores = [local.db.create_store(f"t-{number}") for number in range(6)]

    def project_one_more() -> set[Any]:
        local.until(lambda: not worker.status().busy)
        holders.clear()
        stores[0].append("s", NewEvent("E"))
        local.until(lambda: holders and not worker.status().busy)
        return holders[0]

    pool = ConnectionPool(url, min_size=1, timeout=3600, open=True)
    with pool, psycopg.connect(url, autocommit=True) as admin:
        worker.projection(locks, into=pool)
        worker.projection(local.projection(), into=file)
        worker.consumer("notes", select.everything)(local.note)
        with local.running(worker):
            with pool.connection():
                for count, store in enumerate(stores, 1):
                    store.append("s", NewEvent("E"))
                    local.until(
                        lambda: reaches(len(local.handled), count) and counted(file, store.id)[0]  # noqa: B023
                    )
            local.until(lambda: equals(len(holders), 6))
            [session] = project_one_more()
            assert not admin.execute(query).fetchall()
            admin.execute("SELECT pg_terminate_backend(%s)", session)
            sessions = "SELECT 1 FROM pg_stat_activity WHERE pid = %s"
            until(lambda: not admin.execute(sessions, session).fetchall())
            assert len(project_one_more() - {session}) == 1
            assert 'failures_total{name="locks"} 0' in worker.metrics()


@pytest.mark.slow
@pytest.mark.parametrize("pooled", [True, False])
def test_idle_stores_with_their_own_targets_keep_few_connections(
    local: Harness,
    postgres: Server,  # noqa: F811
    *,
    pooled: bool,
) -> None:
    import psycopg
    from psycopg_pool import NullConnectionPool

    name, notes, worker = postgres.schema(), Projection("notes"), local.worker()
    url, pools, handled = postgres.url(name), dict[str, Any](), list[str]()
    notes.on("E")(lambda _, event: handled.append(event.store))
    worker.projection(notes, into=pools.__getitem__)
    query = "SELECT 1 FROM pg_stat_activity WHERE application_name = %s"
    with ExitStack() as stack, psycopg.connect(url, autocommit=True) as admin:
        for number in range(10):
            pool = NullConnectionPool(url, kwargs={"application_name": name}, open=True)
            address = f"{url}&application_name={name}&connect_timeout={60 + number}"
            pools[f"t-{number}"] = stack.enter_context(pool) if pooled else address
            local.db.create_store(f"t-{number}").append("s", NewEvent("E"))
        with local.running(worker):
            local.until(lambda: reaches(len(handled), 10) and not worker.status().busy)
            kept = 0 if pooled else model_cache.CONNECTIONS_MAX
            local.until(lambda: equals(admin.execute(query, [name]).rowcount, kept))
        until(lambda: not admin.execute(query, [name]).rowcount)
