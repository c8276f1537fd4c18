"""Deleting a store's rows is linear in these rows, or is refused with the missing index."""

import re
import sqlite3
from typing import Any

import pytest

from pyesdb.projections import RebuildRefused
from pyesdb.projections.owned import rows as owned_rows
from tests.support.projections.kits import Kit
from tests.support.projections.owning import ORDERS, create, declare_orders, on, place

DATABASES = on("sqlite-connection", "psycopg-connection")
LINES = "CREATE TABLE lines (order_id TEXT REFERENCES orders, item TEXT)"
BY_SHOP = "CREATE INDEX by_shop ON orders (shop)"
BY_ORDER = "CREATE INDEX by_order ON lines (order_id, item)"
READS = """SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
WHERE relname IN ('orders', 'orders_pkey', 'by_shop', 'lines', 'by_order')
AND relnamespace = CAST(current_schema() AS regnamespace)"""


def declare_lines(kit: Kit) -> Any:
    projection = declare_orders(kit, "INSERT INTO lines VALUES (:id, 'item')")
    projection.owns("lines", store="order_id.shop")
    return projection


def fill(kit: Kit, shop: str, count: int) -> None:
    numbers = f"WITH RECURSIVE n (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n WHERE n < {count})"
    kit.change(f"{numbers} INSERT INTO orders SELECT '{shop}-' || n, '{shop}', n FROM n")
    kit.change(f"{numbers} INSERT INTO lines SELECT '{shop}-' || n, 'item' FROM n")


def count_work(kit: Kit, projection: Any, monkeypatch: pytest.MonkeyPatch) -> int:
    """Forget the store. Returns SQLite's steps, or the entries that PostgreSQL has read."""
    if isinstance(kit.target, sqlite3.Connection):
        steps: list[None] = []
        kit.target.set_progress_handler(lambda: steps.append(None), 10)
        assert projection.forget("s", kit.target)
        return 10 * len(steps)
    from pyesdb.projections.drivers.postgres import PostgresModel

    reads: list[int] = []
    commit = PostgresModel.commit

    async def count_and_commit(model: Any, *args: Any) -> bool:
        reads.append(int((await model.fetch(READS))[0]))
        return await commit(model, *args)

    kit.change("ANALYZE orders, lines")
    kit.target.execute("SELECT pg_stat_force_next_flush()")
    kit.target.commit()
    with monkeypatch.context() as patch:
        patch.setattr(PostgresModel, "commit", count_and_commit)
        assert projection.forget("s", kit.target)
    return max(reads)


@pytest.mark.slow
@DATABASES
def test_the_work_grows_only_with_the_rows_of_the_store(
    kit: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    create(kit, ORDERS, LINES, BY_SHOP, BY_ORDER)
    projection = declare_lines(kit)
    work: list[int] = []
    for own, further in (3, 20_000), (30, 1), (30, 80_000):
        fill(kit, f"other{further}", further)
        place(kit, projection, store_ids="s", count=1)
        fill(kit, "s", own)
        work.append(count_work(kit, projection, monkeypatch))
    small, large, beside_more_stores = work
    assert small < large <= 11 * small
    assert beside_more_stores <= 1.5 * large


@DATABASES
@pytest.mark.parametrize("call", ["forget", "rebuild", "check"])
def test_a_key_without_an_index_is_refused_before_it_costs_much(kit: Kit, call: str) -> None:
    create(kit, ORDERS, LINES, BY_SHOP)
    place(kit, projection := declare_lines(kit), store_ids="s s2 s3")
    fill(kit, "s", 1_000)
    fill(kit, "s2", 2_000)
    assert projection.forget("s3", kit.target)  # a small store needs no index
    operation = getattr(projection, call)
    store = "s" if call == "forget" else kit.store
    with pytest.raises(RebuildRefused, match=r'CREATE INDEX .*"lines" \("order_id"\)') as refusal:
        operation(store, kit.target)
    assert kit.rows("SELECT count(*) FROM lines") == [(3_004,)]
    kit.change(re.findall(r"CREATE INDEX.*?\)", str(refusal.value))[0])
    operation(store, kit.target)


@DATABASES
def test_only_the_key_needs_an_index_also_in_a_table_of_users(
    kit: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owned_rows, "FREE_READS", 0)
    create(kit, ORDERS, LINES)
    place(kit, projection := declare_orders(kit))
    fill(kit, "s2", 1_000)
    kit.change("CREATE INDEX by_item ON lines (item, order_id)")
    kit.change("CREATE INDEX some_orders ON lines (order_id) WHERE item = 'rare'")
    with pytest.raises(RebuildRefused, match=r'"lines" \("order_id"\)'):
        kit.rebuild(projection)
    kit.change("CREATE INDEX by_order ON lines (order_id) WHERE order_id IS NOT NULL")
    assert kit.rebuild(projection).lag == 0


@DATABASES
def test_an_index_on_the_store_does_not_serve_a_longer_key(
    kit: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(owned_rows, "FREE_READS", 0)
    create(
        kit,
        "CREATE TABLE orders (id TEXT, shop TEXT, n INTEGER, PRIMARY KEY (shop, id))",
        "CREATE TABLE lines (order_id TEXT, shop TEXT, n INTEGER, PRIMARY KEY (shop, n), "
        "FOREIGN KEY (shop, order_id) REFERENCES orders)",
    )
    projection = declare_orders(kit, "INSERT INTO lines VALUES (:id, :shop, :n)")
    projection.owns("lines", store="shop")
    place(kit, projection, count=300)
    with pytest.raises(RebuildRefused, match=r'\("shop", "order_id"\)'):
        kit.rebuild(projection)
    kit.change("CREATE INDEX by_order ON lines (order_id)")
    assert kit.rebuild(projection).lag == 0


@on("sqlite-connection")
def test_sqlite_needs_no_index_in_the_file_of_one_store_or_for_an_unenforced_key(kit: Kit) -> None:
    create(kit, ORDERS, LINES)
    place(kit, projection := declare_lines(kit), store_ids="s")
    fill(kit, "s", 2_000)
    assert kit.rebuild(projection).lag == 0
    fill(kit, "s", 2_000)
    fill(kit, "s2", 2_000)
    kit.target.execute("PRAGMA foreign_keys = OFF")
    assert projection.forget("s", kit.target)
