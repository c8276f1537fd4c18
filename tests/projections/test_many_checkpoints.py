"""A new store's first checkpoint costs the same, however many stores have one already."""

import sqlite3
from contextlib import closing

import pytest

from pyesdb.projections import ProjectionSuperseded
from tests.support.projections.kits import Kit
from tests.support.projections.turns import Workers, on

STORES = 5_000
ROWS_READ = """SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables
WHERE relid = to_regclass('pyesdb_checkpoint')"""


def add_checkpoints(kit: Kit) -> None:
    """Copy the checkpoint of the store "s". One of the copies has version 1."""
    kit.catch_up(kit.projection())
    kit.change(
        f"""WITH RECURSIVE copies (n) AS
            (SELECT 1 UNION SELECT n + 1 FROM copies WHERE n < {STORES})
        INSERT INTO pyesdb_checkpoint
            (name, store, incarnation, created, position, owner, selections, version)
        SELECT name, 'copy-' || n, incarnation, created, position, owner, selections,
            CAST(n = 2500 AS INTEGER) FROM pyesdb_checkpoint, copies"""
    )


@on("psycopg")
@pytest.mark.parametrize("is_migrated", [False, True])
def test_a_new_store_scans_no_checkpoints_in_postgresql(
    workers: Workers, is_migrated: bool
) -> None:
    kit, counts = workers.kit, list[int]()
    add_checkpoints(kit)
    if is_migrated:
        kit.change(
            "DROP INDEX pyesdb_checkpoint_release; "
            "ALTER TABLE pyesdb_checkpoint DROP COLUMN handled, DROP COLUMN losses"
        )
        kit.catch_up(kit.projection())
    projection = kit.projection(version=1)
    projection.setup(lambda tx: counts.append(tx.execute(ROWS_READ).fetchone()[0]))
    workers.new(projection).start("abc")
    assert len(counts) == 3
    assert max(counts) < STORES / 10


def test_a_new_store_scans_no_checkpoints_in_sqlite(lite: Kit) -> None:
    projection, instructions = lite.projection(version=1), list[None]()
    add_checkpoints(lite)
    projection.catch_up(lite.db.create_store("first"), lite.target)
    with closing(sqlite3.connect(lite.file)) as connection:
        connection.set_progress_handler(lambda: instructions.append(None), 1)
        projection.catch_up(lite.db.create_store("second"), connection)
    assert 0 < len(instructions) < STORES


@on("sqlite", "psycopg")
def test_one_checkpoint_of_many_supersedes_a_lower_version(workers: Workers) -> None:
    add_checkpoints(workers.kit)
    old = workers.new()
    workers.kit.db.create_store("later")
    assert isinstance(old.run(old.change("later"))[0].error, ProjectionSuperseded)
