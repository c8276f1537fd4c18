"""Rows and checkpoints that were separated are refused or reported, and never count twice."""

from typing import Any
from unittest.mock import AsyncMock

import pytest

import pyesdb
from pyesdb.projections import CheckpointsLost, HandlerFailed, Projection
from pyesdb.projections.checkpoints import dropped_tables
from pyesdb.worker import Worker
from pyesdb.worker.declaration import ProjectionPlan
from tests.support.projections.kits import TABLE, Kit
from tests.support.projections.turns import Turns, Workers, on

DROP_CHECKPOINTS = "DROP TABLE pyesdb_checkpoint"
KINDS = on("sqlite", "alchemy-sqlite", "psycopg", "async-psycopg-pool", "alchemy-postgres")


def status(kit: Kit, store_id: str, projection: Any = None) -> Any:
    store = kit.call(kit.db.store, store_id)
    return kit.call((projection or kit.projection()).status, store, kit.target)


def rebuild(kit: Kit, store_id: str, projection: Any = None) -> None:
    kit.call((projection or kit.projection()).rebuild, kit.call(kit.db.store, store_id), kit.target)


def fill(workers: Workers, store_ids: str, projection: Any = None) -> Turns:
    turns = workers.new(projection)
    turns.start(store_ids)
    turns.finish(*[turns.append(store_id, 1) for store_id in store_ids])
    return turns


def is_refused(workers: Workers, store_id: str) -> bool:
    turns = workers.new()
    [result] = turns.run(turns.change(store_id))
    return isinstance(result.error, CheckpointsLost)


# -- dropped checkpoints


def test_a_projector_stops_if_the_checkpoints_were_dropped(kit: Kit) -> None:
    kit.append("a", 1)
    kit.catch_up(kit.projection())
    kit.change(DROP_CHECKPOINTS)
    for _ in range(2):
        assert kit.status(kit.projection()).loss == "checkpoints"
        with pytest.raises(CheckpointsLost, match="table totals"):
            kit.catch_up(kit.projection())
    kit.rebuild(kit.projection())
    assert (kit.status(kit.projection()).error, kit.totals()) == (None, {"a": (1, 1)})


@KINDS
@pytest.mark.parametrize("statement", [DROP_CHECKPOINTS, "DELETE FROM pyesdb_checkpoint"])
def test_each_older_store_stays_refused_until_its_own_rebuild(
    workers: Workers, statement: str
) -> None:
    kit, running = workers.kit, fill(workers, "ab")
    kit.change(statement)
    assert isinstance(running.run(running.append("a", 1))[0].error, CheckpointsLost)
    fill(workers, "c")
    rebuild(kit, "a")
    assert [is_refused(workers, store_id) for store_id in "abcs"] == [False, True, False, False]
    assert [status(kit, store_id).loss for store_id in "abc"] == [None, "checkpoints", None]
    assert kit.totals() == {"a": (2, 2), "b": (1, 1), "c": (1, 1)}


def test_a_second_drop_also_refuses_the_stores_that_are_new_since_the_first(
    workers: Workers,
) -> None:
    fill(workers, "a")
    workers.kit.change(DROP_CHECKPOINTS)
    assert is_refused(workers, "a")
    fill(workers, "b")
    workers.kit.change(DROP_CHECKPOINTS)
    assert is_refused(workers, "b")


@KINDS
def test_a_store_that_is_newer_than_all_checkpoints_is_not_refused(workers: Workers) -> None:
    kit, turns = workers.kit, fill(workers, "ab")
    for store_id in "cd":  # before any projection has noticed the drop
        kit.call(kit.db.create_store, store_id)
        turns.append(store_id, 1)
    kit.change(DROP_CHECKPOINTS)
    assert [status(kit, store_id).loss for store_id in "bc"] == ["checkpoints", None]
    assert [is_refused(workers, store_id) for store_id in "dcba"] == [False, False, True, True]


def test_a_store_that_an_earlier_release_has_started_is_refused_too(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns = fill(workers, "a")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(dropped_tables.DropCheck, "record_store", AsyncMock())
        fill(workers, "b")
    turns.finish(turns.change("b"))
    workers.kit.change(DROP_CHECKPOINTS)
    assert is_refused(workers, "b")


def test_among_many_stores_a_new_one_leaves_the_schema_alone(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dropped_tables, "EXACT_STORES_MAX", 1)
    fill(workers, "ab")
    version = workers.kit.rows("PRAGMA schema_version")
    fill(workers, "c")
    assert workers.kit.rows("PRAGMA schema_version") == version
    workers.kit.change(DROP_CHECKPOINTS)
    assert is_refused(workers, "c")


def test_a_failed_rebuild_leaves_the_store_refused(workers: Workers) -> None:
    kit, broken = workers.kit, workers.calling(lambda *_: 1 / 0)
    fill(workers, "a")
    kit.change(DROP_CHECKPOINTS)
    with pytest.raises(HandlerFailed):
        rebuild(kit, "a", broken)
    assert is_refused(workers, "a")


@KINDS
@pytest.mark.parametrize("statement", ["DROP TABLE totals", "DELETE FROM totals"])
def test_without_checkpoints_and_rows_the_projection_starts_afresh(
    workers: Workers, statement: str
) -> None:
    kit = workers.kit
    fill(workers, "ab")
    kit.change("CREATE TABLE users AS SELECT 1 AS id")  # no handler has written to it
    kit.change(DROP_CHECKPOINTS)
    if statement.startswith("DELETE"):
        assert is_refused(workers, "a")
    kit.change(statement)
    turns = workers.new()
    turns.finish(turns.change("a"), turns.change("b"))
    assert (kit.totals(), status(kit, "a").error) == (dict.fromkeys("ab", (1, 1)), None)


def test_forget_deletes_the_rows_of_a_store_whose_checkpoint_was_dropped(workers: Workers) -> None:
    kit = workers.kit
    fill(workers, "ab")
    kit.change(DROP_CHECKPOINTS)
    assert kit.projection().forget("a", kit.target)
    assert (kit.totals(), is_refused(workers, "b")) == ({"b": (1, 1)}, True)


def test_rows_that_remain_after_the_last_store_is_forgotten_are_no_loss(workers: Workers) -> None:
    kit = workers.kit
    fill(workers, "a")
    kit.change("INSERT INTO totals VALUES ('all', '', 0, 0)")
    assert kit.projection().forget("a", kit.target)
    assert not is_refused(workers, "a")


def test_projections_with_the_same_statement_each_list_its_table(workers: Workers) -> None:
    """SQLite does not authorize a cached statement again."""
    kit, first = workers.kit, workers.new()
    second = workers.new(kit.projection("other", owns=False))
    second.turns.models = first.turns.models
    # A new checkpoint and a first batch write the marker, which empties the cache of statements.
    first.start("a")
    second.finish(second.change("a"))
    for _ in range(2):
        first.finish(first.append("a", 1))
    second.finish(second.change("a"))
    kit.change(DROP_CHECKPOINTS)
    assert status(kit, "a", kit.projection("other", owns=False)).loss == "checkpoints"


@KINDS
def test_unusual_names_stay_text(workers: Workers) -> None:
    kit, table = workers.kit, '"It\'s ""[Odd]"" ü"'
    projection = type(kit.projection())("100% :odd ' \\ {x} ü")
    projection.setup(kit.hook(f"CREATE TABLE IF NOT EXISTS {table} (n INT)"))
    projection.owns(table, store=None)
    projection.on("Counted")(kit.handler(f"INSERT INTO {table} VALUES (1)", lambda _: {}))
    fill(workers, "a", projection)
    kit.change(DROP_CHECKPOINTS)
    assert status(kit, "a", projection).loss == "checkpoints"


# -- dropped tables


@KINDS
def test_a_table_that_is_created_again_is_a_loss_of_each_store_with_events(
    workers: Workers,
) -> None:
    kit, turns = workers.kit, fill(workers, "abc")
    turns.start("d")
    turns.finish(turns.append("d", 1, type="Other"))
    kit.change("DROP TABLE totals")
    assert status(kit, "a").loss == "table"
    restarted = workers.new()
    restarted.finish(restarted.append("a", 2))
    assert [status(kit, store_id).loss for store_id in "abcd"] == ["table"] * 3 + [None]
    rebuild(kit, "a")
    assert kit.call(kit.projection().accept_loss, "b", kit.target)
    assert [status(kit, store_id).loss for store_id in "abc"] == [None, None, "table"]
    assert kit.totals() == {"a": (3, 2)}


def test_a_projector_reports_a_table_that_was_created_again(kit: Kit) -> None:
    kit.append("a", 1)
    kit.catch_up(kit.projection())
    kit.change("DROP TABLE totals")
    assert kit.catch_up(kit.projection()).loss == "table"


def test_a_rebuild_that_creates_the_table_leaves_a_loss_only_in_the_other_stores(
    workers: Workers,
) -> None:
    kit = workers.kit
    fill(workers, "ab")
    kit.change("DROP TABLE totals")
    rebuild(kit, "a")
    assert [status(kit, store_id).loss for store_id in "ab"] == [None, "table"]


def test_a_setup_that_replaces_its_table_causes_a_loss(workers: Workers) -> None:
    kit, projection = workers.kit, workers.kit.projection()
    fill(workers, "a")
    projection.setup(lambda tx: [tx.execute(text) for text in ("DROP TABLE totals", TABLE)])
    turns = workers.new(projection)
    turns.finish(turns.change("a"))
    assert status(kit, "a").loss == "table"


def test_the_setup_of_another_projection_may_create_the_table(workers: Workers) -> None:
    kit = workers.kit
    fill(workers, "a")
    kit.change("DROP TABLE totals")
    kit.catch_up(kit.projection("other", owns=False))
    assert status(kit, "a").loss == "table"


def test_a_new_table_and_a_retired_table_are_no_loss_until_that_one_returns(
    workers: Workers,
) -> None:
    kit, renamed = workers.kit, Projection("totals", auto_rebuild=False)
    fill(workers, "a")
    renamed.setup(lambda tx: tx.execute("CREATE TABLE IF NOT EXISTS sums (n, store)"))
    renamed.owns("sums", store="store")
    renamed.on("Counted")(lambda tx, e: tx.execute("INSERT INTO sums VALUES (1, ?)", [e.store]))
    kit.change("DROP TABLE totals")
    kit.catch_up(renamed)
    assert status(kit, "a", renamed).error is None
    kit.change(TABLE)
    kit.catch_up(renamed)
    assert status(kit, "a", renamed).loss == "table"


@on("psycopg")
def test_the_marker_lists_a_partitioned_table_and_no_temporary_one(workers: Workers) -> None:
    kit, projection = workers.kit, Projection("p")
    kit.change("CREATE TABLE sums (n INT) PARTITION BY LIST (n)")
    kit.change("CREATE TABLE sums_1 PARTITION OF sums FOR VALUES IN (1)")
    projection.owns("sums", store=None)

    @projection.on("Counted")
    def add(tx: Any, _event: Any) -> None:
        tx.execute("CREATE TEMP TABLE staged (n INT) ON COMMIT DROP")
        tx.execute("INSERT INTO staged VALUES (1); INSERT INTO sums_1 SELECT n FROM staged")

    fill(workers, "a", projection)
    [(text,)] = kit.rows("SELECT obj_description('pyesdb_tables'::regclass)")
    assert text.startswith('[["p",[["sums"],')


def test_a_copy_of_a_store_is_new_after_dropped_checkpoints(workers: Workers) -> None:
    fill(workers, "a")
    workers.kit.change(DROP_CHECKPOINTS)
    assert is_refused(workers, "a")
    workers.kit.db.copy_store("a", "copy")
    assert not is_refused(workers, "copy")


def test_a_table_that_forget_drops_is_no_loss_of_the_other_stores(workers: Workers) -> None:
    projection = Projection("totals")
    projection.also_writes("of_*")
    projection.reset(lambda tx, store_id: tx.execute(f"DROP TABLE IF EXISTS of_{store_id}"))

    @projection.on("Counted")
    def add(tx: Any, event: Any) -> None:
        tx.execute(f"CREATE TABLE IF NOT EXISTS of_{event.store} (n)")
        tx.execute(f"INSERT INTO of_{event.store} VALUES (1)")

    fill(workers, "ab", projection)
    assert projection.forget("a", workers.kit.target)
    assert status(workers.kit, "b", projection).error is None


def test_a_table_that_is_still_missing_cannot_be_accepted(workers: Workers) -> None:
    fill(workers, "a")
    workers.kit.change("DROP TABLE totals")
    worker = Worker(workers.kit.db)
    worker.projection(workers.kit.projection(), into=workers.kit.target)
    with pytest.raises(pyesdb.ConflictError, match="Start a worker"):
        worker.accept_loss("totals", store_id="a")


def test_a_store_whose_status_fails_is_not_rebuilt_as_outdated(
    workers: Workers, monkeypatch: pytest.MonkeyPatch
) -> None:
    kit, worker = workers.kit, Worker(workers.kit.db, prefix="a")
    fill(workers, "a")
    kit.change("UPDATE totals SET n = 30")
    worker.projection(kit.projection(), into=kit.target)
    monkeypatch.setattr(ProjectionPlan, "status", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        worker.rebuild("totals", outdated=True)
    assert kit.totals() == {"a": (30, 1)}


# -- roles and schemas of PostgreSQL


def use_other_role(kit: Kit, tables: str) -> None:
    role = kit.schema
    kit.change(
        f"CREATE ROLE {role} LOGIN; GRANT ALL ON SCHEMA {role} TO {role}; "
        f"GRANT ALL ON {tables} TO {role}"
    )
    kit.target = kit.url.replace("postgres@", f"{role}@")


@on("psycopg")
@pytest.mark.parametrize("is_lenient", [False, True])
def test_a_table_with_row_level_security_counts_as_filled(
    workers: Workers, is_lenient: bool
) -> None:
    kit = workers.kit
    kit.change(
        f"{TABLE}; ALTER TABLE totals ENABLE ROW LEVEL SECURITY; "
        f"CREATE POLICY own ON totals USING (store = current_setting('app.tenant', {is_lenient}))"
    )
    use_other_role(kit, "totals")
    projection = workers.calling(lambda tx, _: tx.execute("SET LOCAL app.tenant = 's'"), owns=False)
    kit.append("a", 1)
    for _ in range(2):
        assert kit.catch_up(projection).loss is None
    kit.change(DROP_CHECKPOINTS)
    assert is_refused(workers, "s")


@on("psycopg")
def test_a_handler_may_write_to_its_tenants_schema(workers: Workers) -> None:
    kit, schema = workers.kit, f"{workers.kit.schema}_a"
    kit.change(f"CREATE SCHEMA {schema}; SET search_path = {schema}; {TABLE}")
    path = f"SET LOCAL search_path = {schema}, {kit.schema}"
    projection = workers.calling(lambda tx, _: tx.execute(path), owns=False)
    projection.also_writes("*.totals")
    fill(workers, "a", projection)
    use_other_role(kit, "pyesdb_checkpoint")  # which may not use that schema
    assert status(kit, "a").error is None
    kit.change(DROP_CHECKPOINTS)
    assert status(kit, "a").loss == "checkpoints"


@on("psycopg")
def test_a_user_who_cannot_record_the_drop_creates_no_checkpoint(workers: Workers) -> None:
    fill(workers, "ab")
    workers.kit.change(DROP_CHECKPOINTS)
    use_other_role(workers.kit, "totals")
    with pytest.raises(pyesdb.RequestError, match="view's owner"):
        rebuild(workers.kit, "a")
    assert status(workers.kit, "b").loss == "checkpoints"


@on("psycopg")
@pytest.mark.parametrize("loss", [None, "table"])
def test_only_its_own_setup_empties_a_table(workers: Workers, loss: str | None) -> None:
    kit, projection = workers.kit, workers.kit.projection()
    fill(workers, "a")
    projection.setup(
        lambda tx: tx.execute("TRUNCATE totals") if loss else kit.change("DELETE FROM totals")
    )
    kit.catch_up(projection)
    assert status(kit, "a").loss == loss


@on("psycopg")
def test_a_check_notices_a_loss_that_another_process_has_recorded(workers: Workers) -> None:
    kit, turns = workers.kit, fill(workers, "ab")
    [watch] = turns.turns.watches.values()
    kit.change("DROP TABLE totals")
    rebuild(kit, "a")
    turns.turns.changed.clear()
    watch.unchecked.add("totals")
    turns.finish(turns.change("a"))
    assert turns.turns.changed


@on("psycopg")
def test_nothing_is_projected_while_pg_restore_loads_the_tables(workers: Workers) -> None:
    kit, turns = workers.kit, fill(workers, "ab")
    kit.change(
        "ALTER TABLE pyesdb_checkpoint DROP CONSTRAINT pyesdb_checkpoint_pkey; TRUNCATE totals; "
        "CREATE TABLE dump AS TABLE pyesdb_checkpoint; "
        "DELETE FROM pyesdb_checkpoint WHERE store = 'b'"
    )
    changes = turns.append("a", 1), turns.append("b", 1)
    loaded, missing = turns.run(*changes)
    assert (loaded.blocked, "no primary key" in str(missing.error)) == (True, True)
    with pytest.raises(pyesdb.RequestError, match="no primary key"):
        status(kit, "a")
    assert kit.totals() == {}
    kit.change(
        "INSERT INTO pyesdb_checkpoint SELECT * FROM dump WHERE store = 'b'; "
        "INSERT INTO totals VALUES ('a', 'a', 1, 1), ('b', 'b', 1, 1); "
        "ALTER TABLE pyesdb_checkpoint ADD PRIMARY KEY (name, store)"
    )
    turns.finish(*changes)
    assert kit.totals() == dict.fromkeys("ab", (2, 2))


@on("psycopg")
@pytest.mark.parametrize("loss", [None, "table"])
def test_a_forgotten_tenants_schema_may_be_dropped_unless_it_has_other_rows(
    workers: Workers, loss: str | None
) -> None:
    kit, projection = workers.kit, Projection("totals")
    schemas = {"a": f"{kit.schema}_a", "b": f"{kit.schema}_{'a' if loss else 'b'}"}
    create = "CREATE SCHEMA {0}; CREATE TABLE {0}.t (store TEXT)"
    for schema in set(schemas.values()):
        kit.change(create.format(schema))
    projection.on("Counted")(
        lambda tx, e: tx.execute(f"INSERT INTO {schemas[e.store]}.t VALUES (%s)", [e.store])
    )
    projection.also_writes("*.t")
    projection.reset(
        lambda tx, id_: tx.execute(f"DELETE FROM {schemas[id_]}.t WHERE store = %s", [id_])
    )
    fill(workers, "ab", projection)
    projection.forget("a", kit.target)
    for statement in "DROP SCHEMA {0} CASCADE", create:
        kit.change(statement.format(schemas["a"]))
        assert status(kit, "b", projection).loss == loss
        kit.catch_up(projection)
    assert status(kit, "b", projection).loss == loss
