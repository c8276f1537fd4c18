"""Workers, rebuilds and `forget` through PgBouncer in transaction mode."""

import asyncio
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from pyesdb import NewEvent, ProjectionBusy
from pyesdb.projections.one_store import access
from pyesdb.worker import AsyncWorker, Worker
from tests.support.projections.fixtures import kit_of, marked
from tests.support.projections.kits import LONGEST_S, Kit
from tests.support.projections.pgbouncer import pooled

pytestmark = pytest.mark.slow

STORES, ROUNDS = 3, 8
LOCKS = "SELECT objid FROM pg_locks WHERE locktype = 'advisory'"
CONNECT_ARGS: dict[str, dict[str, Any]] = {
    "psycopg": {},
    "async-psycopg": {},
    "django-postgres": {},
    "alchemy-postgres-session": {"prepare_threshold": None},
    "async-alchemy-postgres-asyncpg-session": {
        "statement_cache_size": 0,
        "prepared_statement_cache_size": 0,
        "prepared_statement_name_func": lambda: uuid4().hex,
    },
}
"""By kind: what the manual says that an engine needs."""


@pytest.fixture(
    params=[marked(kind, {"async-alchemy-postgres-asyncpg-session"}) for kind in CONNECT_ARGS]
)
def kit(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Kit]:
    made = kit_of(request.param, tmp_path, request)
    direct_url, made.connect_args = made.url, CONNECT_ARGS[request.param]
    with pooled(direct_url, made.schema) as made.url:
        made.target, made.url = made.new_target(), direct_url
        yield made
        made.close()


def start(kit: Kit, worker: Any) -> Any:
    if kit.is_async:
        return asyncio.run_coroutine_threadsafe(worker.run(), kit.runner.loop)
    return kit.pool.submit(worker.run)


def test_two_workers_stay_exact_and_leave_no_lock(
    kit: Kit, caplog: pytest.LogCaptureFixture
) -> None:
    stores = [kit.call(kit.db.create_store, f"t-{number}") for number in range(STORES)]
    projection = kit.projection()
    workers: list[Any] = [
        (AsyncWorker if kit.is_async else Worker)(kit.db, prefix="t-") for _ in range(2)
    ]
    for worker in workers:
        worker.projection(kit.projection(), into=kit.target)
    runs = [start(kit, worker) for worker in workers]
    try:
        for number in range(1, ROUNDS + 1):
            for store in stores:
                kit.call(store.append, store.id, NewEvent("Counted", {"n": 2}))
            if number == ROUNDS // 2:
                kit.call(workers[0].rebuild, "totals")
            for store in stores:
                kit.call(projection.wait_for, store, kit.target, number, timeout=LONGEST_S)
    finally:
        for worker, run in zip(workers, runs, strict=True):
            worker.stop()
            run.result(LONGEST_S)
    assert kit.totals() == {store.id: (2 * ROUNDS, ROUNDS) for store in stores}
    assert kit.rows(LOCKS) == []
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


def test_a_rebuild_and_forget_leave_no_lock(kit: Kit) -> None:
    """Several rounds, because an unlock may reach the right session by chance."""
    projection = kit.projection()
    for count in 1, 2, 3:
        kit.append("a", 1)
        kit.rebuild(projection)
        assert (kit.totals(), kit.rows(LOCKS)) == ({"a": (count, count)}, [])
        assert kit.call(projection.forget, "s", kit.target)
        assert (kit.totals(), kit.rows(LOCKS)) == ({}, [])


@pytest.mark.parametrize("kit", ["psycopg"], indirect=True)
def test_forget_is_refused_beside_a_projector_with_its_own_session(
    kit: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(access, "FORGET_WAIT_S", 0.1)
    projection = kit.projection()
    kit.append("a", 1)
    with kit.running(projection.projector(kit.store, kit.url)):
        projection.wait_for(kit.store, kit.target, 1, timeout=LONGEST_S)
        with pytest.raises(ProjectionBusy):
            projection.forget("s", kit.target)
    assert kit.totals() == {"a": (1, 1)}
