"""A worker opens a read model for each turn: what that must not repeat or leave behind."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.projections import Projection
from tests.support.projections.fixtures import Server, postgres  # noqa: F401
from tests.support.worker.harness import Harness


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
            local.until(lambda: local.count("t-1") == count and not worker.status().busy)  # noqa: B023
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
