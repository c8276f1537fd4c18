"""A rebuild after an erasure, in a conflict, and beside `wait_for`."""

from typing import Any

import pytest

import pyesdb
from pyesdb.projections import RebuildRefused
from pyesdb.projections.transactions.setups import SetupTrace
from tests.support.projections.kits import Kit
from tests.support.projections.owning import (
    ORDERS,
    create,
    declare_orders,
    on,
    place,
    work,
)


def erase(kit: Kit, stream: str) -> None:
    kit.store.delete_stream(stream)
    kit.store.scavenge()


@pytest.mark.parametrize("build", ["first", "atomic", "in batches"])
def test_only_a_scavenge_after_the_last_build_prevents_an_automatic_one(
    lite: Kit, build: str
) -> None:
    create(lite, ORDERS)
    for person in "ada", "bob", "eve":
        lite.append(person, 1, type="Placed")
    if build != "first":
        lite.catch_up(declare_orders(lite))
    erase(lite, "bob")
    if build == "first":
        work(lite, declare_orders(lite, auto_rebuild=True))
    else:
        lite.rebuild(declare_orders(lite), atomic=build == "atomic", accept_loss=True)
    for version in 1, 2:
        assert work(lite, declare_orders(lite, version=version, auto_rebuild=True)) == []
    erase(lite, "ada")
    with pytest.raises(RebuildRefused, match="totals could fall"):
        work(lite, declare_orders(lite, version=3))
    assert lite.rows("SELECT n FROM orders ORDER BY 1") == [(1,), (3,)]


@on("psycopg-connection")
@pytest.mark.parametrize("operation", ["rebuild", "check"])
def test_a_serialization_failure_is_retried(kit: Kit, operation: str) -> None:
    import psycopg

    def change_counter(*_: object) -> None:
        attempts.append(None)
        if len(attempts) == 1:
            kit.change("UPDATE counter SET n = 10")

    attempts: list[None] = []
    create(kit, ORDERS, "CREATE TABLE counter AS SELECT 0 AS n")
    projection = declare_orders(kit, "UPDATE counter SET n = 1 WHERE :n = 2", batch=1)
    projection.also_writes("counter")
    place(kit, projection, store_ids="s")
    kit.target.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
    getattr(projection, operation)(kit.store, kit.target, on_progress=change_counter)
    assert (len(attempts), kit.rows("SELECT count(*) FROM orders")) == (3, [(2,)])


def explain_delay(kit: Kit, projection: Any) -> str:
    with pytest.raises(pyesdb.DeadlineExceeded) as raised:
        projection.wait_for(kit.store, kit.other, 3, timeout=0)
    return str(raised.value)


@on("sqlite", "psycopg", "alchemy-postgres")
@pytest.mark.parametrize("operation", ["rebuild", "check"])
def test_wait_for_names_a_running_replay(kit: Kit, operation: str) -> None:
    create(kit, ORDERS)
    place(kit, projection := declare_orders(kit), store_ids="s")
    place(kit, store_ids="s")
    texts = [explain_delay(kit, projection)]
    replay = getattr(projection, operation)
    replay(
        kit.store, kit.target, on_progress=lambda *_: texts.append(explain_delay(kit, projection))
    )
    assert ["A rebuild or a check" in text for text in texts] == [False, True]


def test_wait_for_names_a_rebuild_that_is_due_or_unfinished(lite: Kit) -> None:
    create(lite, ORDERS)
    place(lite, declare_orders(lite), store_ids="s")
    place(lite, store_ids="s")
    new = declare_orders(lite, version=1, auto_rebuild=True, batch=1)
    assert "a worker must rebuild them" in explain_delay(lite, new)
    with pytest.raises(pyesdb.Ended):
        lite.rebuild(new, atomic=False, on_progress=lambda *_: new.stop())
    assert "must reach position 4" in explain_delay(lite, new)


@pytest.mark.parametrize(
    ("statement", "is_plain"),
    [
        ("CREATE TABLE IF NOT EXISTS t (a); create unique index if not exists i ON t (a);", True),
        ("\nALTER TABLE t ADD COLUMN IF NOT EXISTS b int", True),
        ("SELECT shop FROM totals", False),
        ("CREATE TABLE IF NOT EXISTS t (a); CALL add_tenants()", False),
        ("CREATE OR REPLACE VIEW shop_1 AS TABLE t", False),
        ("CREATE TABLE IF NOT EXISTS t1 PARTITION OF t FOR VALUES IN (1)", False),
    ],
)
def test_only_a_setup_of_plain_definitions_may_be_skipped(statement: str, is_plain: bool) -> None:
    trace = SetupTrace()
    trace.add(statement)
    trace.add("CREATE INDEX IF NOT EXISTS j ON t (a)")
    assert trace.is_plain == is_plain
