"""Projections of many stores run with few connections: most of them are idle."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import projector
from tests.support.projections.fixtures import kit_of, marked
from tests.support.projections.kits import Kit
from tests.support.waiting import reaches

TENANTS = 12
SESSIONS = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'"
TABLES = "SELECT 1 WHERE to_regclass('totals') IS NOT NULL"
KINDS = ("psycopg", "psycopg-pool", "async-psycopg", "async-psycopg-pool")


def tenants(kit: Kit) -> list[Any]:
    made = [kit.call(kit.db.create_store, f"tenant-{n}") for n in range(TENANTS)]
    for store in made:
        kit.call(store.append, store.id, NewEvent("Counted", {"n": 1}))
    return made


@pytest.mark.parametrize("kind", [marked(kind, {"psycopg", "psycopg-pool"}) for kind in KINDS])
def test_tenants_share_connections(
    request: pytest.FixtureRequest,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    kind: str,
) -> None:
    """A pool of four is enough, and an address is connected to while there is something to do."""
    monkeypatch.setattr(projector, "IDLE_S", 0.01)
    kit = kit_of(kind, tmp_path, request)
    kit.pool = ThreadPoolExecutor(TENANTS + 1)
    counting = kit.projection()
    stores = tenants(kit)
    before = kit.rows(SESSIONS)[0][0]
    with ExitStack() as stack:
        futures = [
            stack.enter_context(kit.running(counting.projector(store, kit.target)))
            for store in stores
        ]

        def counted(times: int) -> bool:
            for future in futures:
                if future.done():
                    future.result()
            return bool(kit.rows(TABLES)) and reaches(
                kit.totals(), {s.id: (times, times) for s in stores}
            )

        kit.until(lambda: counted(1))
        kit.until(lambda: kit.rows(SESSIONS)[0][0] <= before + 5)
        with pytest.raises(pyesdb.ProjectionBusy):
            kit.call(kit.projection().catch_up, stores[3], kit.other)
        for store in stores:
            kit.call(store.append, store.id, NewEvent("Counted", {"n": 1}))
        kit.until(lambda: counted(2))
    assert [future.result() for future in futures] == [None] * TENANTS
    assert kit.rows("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'") == [(0,)]
    kit.close()


def test_a_run_fails_when_it_loses_the_session_of_its_locks(
    request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """It must not go on as if it were alone; the next run connects anew."""
    kit = kit_of("psycopg", tmp_path, request)
    counting = kit.projection()
    stores = tenants(kit)[:3]
    with ExitStack() as stack:
        futures = [
            stack.enter_context(kit.running(counting.projector(store, kit.target)))
            for store in stores
        ]
        kit.until(lambda: all(counting.status(s, kit.url).position for s in stores))
        kit.change(
            "SELECT pg_terminate_backend(pid) FROM pg_locks "
            "WHERE locktype = 'advisory' AND pid <> pg_backend_pid()"
        )
        for store, future in zip(stores, futures, strict=True):
            store.append(store.id, NewEvent("Counted", {"n": 1}))
            with pytest.raises(Exception, match=r"terminat|closed|lost"):
                future.result(60)
    for store in stores:
        assert counting.catch_up(store, kit.target).position == 2
    assert kit.totals() == {store.id: (2, 2) for store in stores}
    kit.close()
