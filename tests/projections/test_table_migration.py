"""A table of checkpoints that lacks columns is read as it is, and migrated before any write."""

from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import MigrationRequired, migration_sql
from pyesdb.projections.checkpoints.losses import decode_losses
from pyesdb.projections.read_models.interface import POSTGRES
from pyesdb.projections.transactions import setups
from tests.support.projections.kits import Kit
from tests.support.projections.old_tables import add_role, drop_columns
from tests.support.projections.turns import Workers, on
from tests.support.waiting import reaches, until

FIRST_MISSING = pytest.mark.parametrize("first", ["version", "built", "handled"])
CHECKPOINTS = "SELECT * FROM pyesdb_checkpoint ORDER BY store"
WAITING = "SELECT count(*) FROM pg_locks WHERE NOT granted"


def fall_behind(kit: Kit, first: str = "version") -> list[tuple[Any, ...]]:
    """Project one of two events, and drop columns. Return the checkpoints."""
    kit.append("a", 1)
    kit.catch_up(kit.projection())
    drop_columns(kit, first)
    kit.append("a", 2)
    return kit.rows(CHECKPOINTS)


def without_setup(kit: Kit) -> Any:
    projection = kit.projection()
    projection.setup(kit.hook("SELECT 1"))
    return projection


@FIRST_MISSING
def test_readers_leave_the_table_alone_and_a_projector_migrates_it(kit: Kit, first: str) -> None:
    before, projection = fall_behind(kit, first), kit.projection(version=3)
    status = kit.status(projection)
    assert (status.position, status.lag, status.error) == (1, 1, None)
    assert kit.call(projection.stores, kit.target) == ["s"]
    kit.call(projection.wait_for, kit.store, kit.target, 1, timeout=0)
    with pytest.raises(pyesdb.DeadlineExceeded, match="is at 1"):
        kit.call(projection.wait_for, kit.store, kit.target, 2, timeout=0)
    assert not kit.call(projection.accept_loss, "s", kit.target)
    assert kit.rows(CHECKPOINTS) == before
    kit.catch_up(projection)
    [(position, version, losses)] = kit.rows(
        "SELECT position, version, losses FROM pyesdb_checkpoint"
    )
    assert (position, version, decode_losses(losses).kind) == (2, 3, None)
    assert kit.totals() == {"a": (3, 2)}


def test_a_rebuild_migrates_the_table(kit: Kit) -> None:
    fall_behind(kit)
    assert kit.rebuild(kit.projection(version=1)).built == 1
    assert kit.totals() == {"a": (3, 2)}


def test_forget_migrates_the_table(kit: Kit) -> None:
    fall_behind(kit)
    assert kit.call(kit.projection().forget, "s", kit.target)
    assert (kit.totals(), kit.rows("SELECT losses FROM pyesdb_checkpoint")) == ({}, [])


@on("sqlite", "psycopg")
def test_a_check_asks_for_the_migration(workers: Workers) -> None:
    kit = workers.kit
    before = fall_behind(kit)
    projection = kit.projection()
    with pytest.raises(MigrationRequired, match="Run projection 'totals' once"):
        projection.check(kit.store, kit.target)
    assert kit.rows(CHECKPOINTS) == before
    kit.catch_up(projection)
    assert projection.check(kit.store, kit.target).ok


@on("sqlite", "psycopg")
def test_a_worker_migrates_a_table_that_is_restored_while_it_runs(workers: Workers) -> None:
    worker, kit = workers.new(), workers.kit
    worker.finish(worker.append("s", 1))
    drop_columns(kit)
    worker.finish(worker.append("s", 2))
    assert kit.totals() == {"s": (3, 2)}


@on("sqlite", "psycopg")
def test_a_worker_migrates_the_table_for_its_own_rebuild(workers: Workers) -> None:
    kit = workers.kit
    fall_behind(kit)
    kit.change("UPDATE totals SET n = 100")
    projection = kit.projection(version=1, auto_rebuild=True)
    worker = workers.new(projection)
    worker.finish(worker.change("s"))
    assert (kit.status(projection).built, kit.totals()) == (1, {"a": (3, 2)})


@on("psycopg")
@FIRST_MISSING
def test_a_role_that_may_not_alter_the_table_is_refused_until_a_migration(
    workers: Workers, first: str
) -> None:
    kit = workers.kit
    before = fall_behind(kit, first)
    kit.target = add_role(kit)
    projection = without_setup(kit)
    worker = workers.new(projection)
    for call in kit.catch_up, kit.rebuild, lambda _: projection.forget("s", kit.target):
        with pytest.raises(MigrationRequired, match=rf"columns {first}, .*migration_sql"):
            call(projection)
    assert isinstance(worker.run(worker.change("s"))[0].error, MigrationRequired)
    assert kit.status(projection).position == 1
    assert (kit.rows(CHECKPOINTS), kit.totals()) == (before, {"a": (1, 1)})

    for statement in migration_sql(kit.schema):
        kit.change(statement)
    worker.finish(worker.change("s"))
    kit.append("a", 4)
    assert kit.catch_up(projection).lag == 0
    assert kit.totals() == {"a": (7, 3)}


@on("psycopg")
def test_workers_and_a_projector_migrate_at_once(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A reader holds the first ALTER TABLE back, until each of them has seen the old table."""
    import psycopg

    monkeypatch.setattr(setups, "WAIT_S", 600)
    monkeypatch.setattr(setups, "WAIT_MAX_S", 600)
    kit = workers.kit
    workers.new().start("xy")
    fall_behind(kit)
    for store_id in "xy":
        kit.db.store(store_id).append(store_id, NewEvent("Counted", {"n": 1}))
    first, second, rival = workers.new(), workers.new(), workers.new()
    with psycopg.connect(kit.url) as reader:
        reader.execute(CHECKPOINTS)
        runs = [
            kit.pool.submit(first.finish, first.change("x")),
            kit.pool.submit(second.finish, second.change("y")),
            kit.pool.submit(kit.catch_up, kit.projection()),
        ]
        until(lambda: reaches(kit.rows(WAITING)[0][0], len(runs)))
        assert rival.run(rival.change("x"))[0].blocked
    for run in runs:
        run.result()
    rival.finish(rival.append("x", 1))
    assert kit.totals() == {"a": (3, 2), "x": (2, 2), "y": (1, 1)}


@on("psycopg")
@pytest.mark.parametrize("has_table", [True, False])
def test_a_takeover_is_repeated_if_its_snapshot_hides_the_migration(
    workers: Workers, *, has_table: bool
) -> None:
    import psycopg

    kit = workers.kit
    fall_behind(kit)
    if not has_table:
        kit.change("DROP TABLE pyesdb_checkpoint, totals; DROP VIEW pyesdb_tables")
    kit.target = kit.url + "%20-cdefault_transaction_isolation%3Dserializable"
    with psycopg.connect(kit.url) as rival:
        rival.execute(POSTGRES.lock_schema)
        run = kit.pool.submit(kit.catch_up, kit.projection())
        until(lambda: reaches(kit.rows(WAITING)[0][0], 1))
        for statement in migration_sql("postgres"):
            rival.execute(statement)
    run.result()
    assert kit.totals() == {"a": (3, 2)}
