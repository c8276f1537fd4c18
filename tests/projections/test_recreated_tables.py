"""With `store=None`, a new version gets the tables that its `setup` describes."""

from typing import Any

import pytest

from pyesdb.projections import HandlerFailed, RebuildRefused
from tests.support.projections.kits import Kit
from tests.support.projections.owning import create, declare, on, place

DATABASES = on("sqlite", "psycopg")
OLD = "id TEXT PRIMARY KEY", ":id"
WIDER = "id TEXT PRIMARY KEY, n INTEGER", ":id, :n"


def declare_table(kit: Kit, version: int, columns: str, values: str) -> Any:
    projection = declare(kit, f"INSERT INTO orders VALUES ({values})", version=version)
    projection.setup(kit.hook(f"CREATE TABLE IF NOT EXISTS orders ({columns})"))
    projection.owns("orders", store=None)
    return projection


def build(kit: Kit, *statements: str) -> None:
    place(kit, declare_table(kit, 1, *OLD), store_ids="s")
    create(kit, *statements)


@DATABASES
def test_a_new_version_gets_its_new_column(kit: Kit) -> None:
    build(kit)
    assert kit.catch_up(declare_table(kit, 2, *WIDER)).error is None
    assert kit.rows("SELECT id, n FROM orders ORDER BY n") == [("s/1", 1), ("s/2", 2)]


@DATABASES
def test_a_table_with_the_right_form_keeps_its_indexes(kit: Kit) -> None:
    build(kit, "CREATE INDEX by_hand ON orders (id)")
    assert kit.catch_up(declare_table(kit, 2, *OLD)).built == 2
    kit.change("DROP INDEX by_hand")


@DATABASES
def test_a_table_to_which_others_refer_is_not_dropped(kit: Kit) -> None:
    key = "REFERENCES orders DEFERRABLE INITIALLY DEFERRED"
    build(kit, f"CREATE TABLE notes (id TEXT {key})", "INSERT INTO notes VALUES ('s/1')")
    with pytest.raises(HandlerFailed):
        kit.catch_up(declare_table(kit, 2, *WIDER))
    assert kit.rows("SELECT * FROM notes JOIN orders USING (id)") == [("s/1",)]


@DATABASES
def test_a_table_with_the_rows_of_scavenged_events_is_kept(kit: Kit) -> None:
    build(kit)
    kit.store.delete_stream("order")
    kit.store.scavenge()
    with pytest.raises(RebuildRefused, match="totals could fall"):
        kit.catch_up(declare_table(kit, 2, *WIDER))
    assert kit.rows("SELECT * FROM orders ORDER BY id") == [("s/1",), ("s/2",)]
