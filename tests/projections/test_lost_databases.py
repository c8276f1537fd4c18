"""A read model whose server or file goes away under a projection."""

import asyncio
import os
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Barrier
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import Projection
from tests.support.projections.fixtures import kit_of, marked
from tests.support.projections.kits import CONNECTION_LOST, KINDS, TABLE, Kit, needs_postgres
from tests.support.waiting import reaches

OTHERS = "pg_stat_activity WHERE pid <> pg_backend_pid() AND backend_type = 'client backend'"
CUT = f"SELECT pg_terminate_backend(pid) FROM {OTHERS}"
"""What a restart of the server does to its sessions."""
CUT_AND_WAIT = f"SELECT pg_terminate_backend(pid, 60000) FROM {OTHERS}"


@pytest.fixture(params=[marked(kind) for kind in KINDS if needs_postgres(kind)])
def kit(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Kit]:
    made = kit_of(request.param, tmp_path, request)
    yield made
    made.close()


def test_losing_the_server_in_a_handler_raises_the_drivers_error(kit: Kit) -> None:
    """Not HandlerFailed, whose advice is to correct the handler."""
    made = kit.projection()
    counted, lost = made.handler("Counted"), []

    def handled(tx: Any, event: Any) -> Any:
        if not lost:
            lost.append(event)
            kit.change(CUT)
        return counted(tx, event)

    broken = kit.projection()
    broken._handlers["Counted"] = handled
    kit.append("a", 1)
    with pytest.raises(Exception, match=CONNECTION_LOST) as caught:
        kit.catch_up(broken)
    kind = "DBAPIError" if "asyncpg" in kit.kind else "OperationalError"  # as SQLAlchemy wraps it
    assert kind in {cls.__name__ for cls in type(caught.value).__mro__}
    if not kit.kind.endswith("-connection"):
        assert kit.catch_up(broken).position == 1
        assert kit.totals() == {"a": (1, 1)}


@pytest.mark.parametrize("kind", ["asyncpg", "asyncpg-session"])
def test_asyncpg_reports_a_lost_server_however_much_of_its_end_was_read(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str
) -> None:
    """One turn of the event loop reads the server's last message, and a later turn its close."""
    from sqlalchemy.exc import DBAPIError

    with closing(kit_of(f"async-alchemy-postgres-{kind}", tmp_path, request)) as kit:
        made, turns = kit.projection(), iter(range(5))

        @made.on("Cut")
        async def cut(tx: Any, _event: object) -> None:
            kit.change(CUT_AND_WAIT)
            for _ in range(next(turns)):
                await asyncio.sleep(0)
            await kit.run_sql(tx, "SELECT 1")

        kit.append("a", 1, type="Cut")
        errors: list[DBAPIError] = []
        for _ in range(5):
            with pytest.raises(DBAPIError, match=CONNECTION_LOST) as caught:
                kit.catch_up(made)
            errors.append(caught.value)
        assert all(error.connection_invalidated for error in errors)
        assert any("cannot switch to state" in str(error) for error in errors)


def test_a_pool_of_broken_connections_recovers(
    request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """As after a restart of the server."""
    kit = kit_of("psycopg-pool", tmp_path, request)
    made = kit.projection()
    kit.append("a", 1)
    held = [kit.target.getconn() for _ in range(kit.target.max_size)]
    for connection in held:
        kit.target.putconn(connection)
    kit.change(CUT_AND_WAIT)
    assert kit.catch_up(made).position == 1
    kit.close()


STATEMENTS = {
    "table": "CREATE TABLE IF NOT EXISTS made (a INT)",
    "index": "CREATE INDEX IF NOT EXISTS made ON given (a)",
    "view": "CREATE OR REPLACE VIEW made AS SELECT * FROM given",
}


@pytest.mark.parametrize("what", STATEMENTS)
def test_many_stores_can_start_concurrently_on_an_empty_database(
    request: pytest.FixtureRequest, tmp_path: Path, what: str
) -> None:
    """PostgreSQL fails CREATE ... IF NOT EXISTS when another session does the same."""
    kit = kit_of("psycopg", tmp_path, request)
    kit.change("CREATE TABLE given (a INT)")
    stores = [kit.db.create_store(f"tenant-{n}") for n in range(6)]
    together = Barrier(len(stores))
    made = Projection("made")
    made.setup(lambda tx: tx.execute(STATEMENTS[what]))
    made.on("T")(lambda tx, event: None)

    def start(store: Any) -> int:
        store.append("a", NewEvent("T"))
        together.wait(60)
        return made.catch_up(store, kit.url).position

    with ThreadPoolExecutor(len(stores)) as pool:
        assert list(pool.map(start, stores)) == [1] * 6
    kit.close()


@pytest.mark.parametrize("how", ["replaced", "removed"])
@pytest.mark.parametrize("kind", ["sqlite", "alchemy-sqlite", "async-sqlite"])
def test_a_file_replaced_under_a_run_is_noticed(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str, how: str
) -> None:
    """What is written into a file that has lost its name is read by nobody."""
    kit = kit_of(kind, tmp_path, request)
    made = kit.projection()
    kit.append("a", 1)
    with kit.running(made.projector(kit.store, kit.target)) as future:
        kit.until(lambda: reaches(kit.totals_or_none(), {"a": (1, 1)}), future)
        if how == "replaced":
            other = tmp_path / "other.db"
            with sqlite3.connect(other) as connection:
                connection.execute(TABLE)
            connection.close()
            os.replace(other, kit.file)
        else:
            kit.file.unlink()
        kit.append("a", 2)
        with pytest.raises(pyesdb.Ended, match="replaced or removed"):
            future.result(60)
    if kind != "alchemy-sqlite":  # its pool keeps connections to the old file
        for rest in ("-wal", "-shm"):
            Path(f"{kit.file}{rest}").unlink(missing_ok=True)
        assert kit.catch_up(made).position == 2
        assert kit.totals() == {"a": (3, 2)}
    kit.close()


@pytest.mark.parametrize("hook", ["setup", "reset"])
def test_the_error_for_executescript_in_a_hook_names_the_alternative(lite: Kit, hook: str) -> None:
    made = Projection("totals")
    made.on("Other")(print)
    getattr(made, hook)(lambda tx, *_: tx.executescript(f"{TABLE}; CREATE TABLE b (x);"))
    lite.append("a", 1)
    with pytest.raises(pyesdb.RequestError, match=r"executescript\(\) does: pass each statement"):
        (made.catch_up if hook == "setup" else made.rebuild)(lite.store, lite.target)
    assert lite.projection().catch_up(lite.store, lite.target).position == 1
