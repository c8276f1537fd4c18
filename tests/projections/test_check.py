"""`check` shows the rows that differ from the events, and changes nothing."""

import dataclasses
import json
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import CheckResult, HandlerFailed, RebuildRefused, RowDifference
from pyesdb.projections.owned import comparison
from tests.support.projections.kits import Kit
from tests.support.projections.owning import (
    DATABASES,
    LIBRARIES,
    ORDERS,
    check,
    create,
    declare,
    declare_orders,
    dump,
    on,
    place,
)


def counts(result: CheckResult) -> tuple[int, int, int]:
    return result.missing, result.extra, result.changed


@LIBRARIES
def test_each_kind_of_difference_is_shown(kit: Kit) -> None:
    create(kit, ORDERS)
    place(kit, projection := declare_orders(kit), count=3)
    assert check(kit, projection).describe() == (
        "s: 3 rows of orders match its events (3 events replayed, nothing was changed)"
    )
    kit.change("UPDATE orders SET n = NULL WHERE id = 's/1'")
    kit.change("UPDATE orders SET id = 'x y' WHERE id = 's/2'")
    before = dump(kit, "orders")
    result = check(kit, projection)
    assert (counts(result), result.ok, bool(result)) == ((1, 1, 1), False, False)
    assert result.examples[0] == RowDifference(
        "orders", "changed", {"id": "s/1"}, {"n": None}, {"n": 1}
    )
    assert result.describe().splitlines() == [
        "s: 3 rows of orders differ from its events (3 events replayed, nothing was changed)",
        "  id=s/1  n: has NULL, should have 1",
        "  id=s/2  is missing  n=2",
        "  id='x y'  should not exist  n=2",
    ]
    assert check(kit, projection, "s2").ok
    assert dump(kit, "orders") == before


@DATABASES
def test_only_the_first_differences_are_examples(kit: Kit) -> None:
    create(kit, ORDERS)
    place(kit, projection := declare_orders(kit), count=8)
    kit.change("UPDATE orders SET id = id || '\x1b[2J'")
    result = check(kit, projection)
    assert (counts(result), len(result.examples)) == ((8, 8, 0), 5)
    assert result.describe().endswith("  and 11 more")
    assert "\x1b" not in result.describe()


def test_events_past_the_checkpoint_are_no_difference(lite: Kit) -> None:
    create(lite, ORDERS)
    place(lite, projection := declare_orders(lite))
    place(lite)
    result = check(lite, projection)
    assert (result.ok, result.position, result.events) == (True, 2, 2)


@DATABASES
def test_rows_without_a_key_are_compared_as_a_multiset(kit: Kit) -> None:
    create(kit, "CREATE TABLE orders (shop TEXT, word TEXT, amount FLOAT)")
    projection = declare(kit, "INSERT INTO orders VALUES (:shop, NULL, 0.1)")
    projection.owns("orders", store="shop")
    place(kit, projection)
    kit.change("UPDATE orders SET amount = amount * (1 + 1e-14)")
    assert check(kit, projection).ok
    kit.change("INSERT INTO orders VALUES ('s', NULL, 0.1)")
    assert counts(check(kit, projection)) == (0, 1, 0)
    kit.change("UPDATE orders SET amount = 0.10000001")
    assert counts(check(kit, projection)) == (0, 1, 2)


@DATABASES
def test_any_value_is_compared_and_can_be_printed_as_json(kit: Kit) -> None:
    columns = "x FLOAT, data BYTEA, place POINT, doc JSON" if kit.schema else "x, data, place, doc"
    create(kit, f"CREATE TABLE orders (shop TEXT PRIMARY KEY, {columns})")
    projection = declare(kit, "INSERT INTO orders VALUES (:shop, 1.5, 'a', '(1,2)', '[1]')")
    projection.owns("orders", store="shop")
    place(kit, projection, count=1)
    assert check(kit, projection).ok
    values = "x = 'Infinity', data = '\\xff'" if kit.schema else "x = 1e999, data = x'ff'"
    kit.change(f"UPDATE orders SET {values}, place = '(2,1)', doc = '[2]'")
    [example] = check(kit, projection).examples
    assert list(example.stored) == ["x", "data", "place", "doc"]
    json.dumps(dataclasses.asdict(example), allow_nan=False)


def test_a_collation_hides_no_difference(lite: Kit) -> None:
    create(lite, "CREATE TABLE orders (id TEXT COLLATE NOCASE PRIMARY KEY, shop, n)")
    place(lite, projection := declare_orders(lite))
    lite.change("UPDATE orders SET id = upper(id) WHERE id = 's/1'")
    assert counts(check(lite, projection)) == (1, 1, 0)


@DATABASES
def test_a_reference_to_a_generated_key_is_compared_by_the_parents_stable_key(kit: Kit) -> None:
    create(
        kit,
        "CREATE TABLE orders (id SERIAL PRIMARY KEY, shop TEXT, n INTEGER, "
        "previous INTEGER REFERENCES orders, UNIQUE (shop, n))",
        "CREATE TABLE lines (id SERIAL PRIMARY KEY, order_id INTEGER REFERENCES orders, item TEXT)",
    )
    newest = "SELECT max(id) FROM orders WHERE shop = :shop"
    projection = declare(
        kit,
        f"INSERT INTO orders (shop, n, previous) VALUES (:shop, :n, ({newest}))",
        f"INSERT INTO lines (order_id, item) VALUES (({newest}), :id)",
    )
    projection.owns("lines", store="order.shop", generated=["id"])
    projection.owns("orders", store="shop", generated=["id"])
    place(kit, projection)
    assert check(kit, projection).ok
    kit.change("UPDATE lines SET order_id = 3 - order_id WHERE order_id < 3")
    kit.change("UPDATE orders SET previous = id WHERE id = 2")
    result = check(kit, projection)
    assert (counts(result), result.tables) == ((2, 2, 1), ("lines", "orders"))
    assert "  orders: n=2  previous: has '(s, 2)', should have '(s, 1)'" in result.describe()


@DATABASES
def test_a_tree_without_a_stable_key_is_compared(kit: Kit) -> None:
    create(
        kit, "CREATE TABLE orders (id SERIAL PRIMARY KEY, shop TEXT, up INTEGER REFERENCES orders)"
    )
    projection = declare(
        kit, "INSERT INTO orders (shop, up) SELECT :shop, max(id) FROM orders WHERE shop = :shop"
    )
    projection.owns("orders", store="shop", generated=["id"])
    place(kit, projection, count=3)
    assert check(kit, projection).ok
    kit.change("UPDATE orders SET up = NULL WHERE id = 3")
    assert not check(kit, projection).ok


RANDOM = "CAST(random() AS TEXT)"


@DATABASES
@pytest.mark.parametrize(
    "key", ["id SERIAL PRIMARY KEY", f"id TEXT PRIMARY KEY DEFAULT ({RANDOM})"]
)
def test_a_primary_key_that_each_replay_changes_is_left_out(kit: Kit, key: str) -> None:
    kind = "TEXT" if "TEXT" in key else "INTEGER"
    create(
        kit,
        f"CREATE TABLE orders ({key}, shop TEXT, name TEXT UNIQUE, n INTEGER)",
        f"CREATE TABLE details (order_id {kind} PRIMARY KEY REFERENCES orders, n INTEGER)",
    )
    projection = declare(
        kit,
        "INSERT INTO orders (shop, name, n) VALUES (:shop, :id, :n)",
        "INSERT INTO details SELECT id, n FROM orders WHERE name = :id",
    )
    projection.owns("orders", store="shop")
    projection.owns("details", store="order.shop")
    place(kit, projection)
    result = check(kit, projection)
    assert (result.ok, result.unstable) == (True, ())
    kit.change("UPDATE orders SET n = 9 WHERE name = 's/1'")
    kit.change("UPDATE details SET n = 3 - n")
    result = check(kit, projection)
    assert (counts(result), result.unstable) == ((0, 0, 3), ())


@DATABASES
@pytest.mark.parametrize("key", ["", "id SERIAL PRIMARY KEY,"])
def test_another_column_that_each_replay_changes_is_named(
    kit: Kit, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(comparison, "PAGE_ROWS", 1)
    create(kit, f"CREATE TABLE orders ({key} shop TEXT, token TEXT UNIQUE)")
    token = f"CASE WHEN :n = 2 THEN {RANDOM} ELSE :id END"
    projection = declare(kit, f"INSERT INTO orders (shop, token) VALUES (:shop, {token})")
    projection.owns("orders", store="shop")
    place(kit, projection)
    result = check(kit, projection)
    assert (counts(result), result.unstable) == ((1, 1, 0), ("orders.token",))
    assert "Each replay gives orders.token other values" in result.describe()


def test_a_handler_that_cannot_be_repeated_is_found(lite: Kit) -> None:
    create(lite, ORDERS)
    place(lite, projection := declare_orders(lite, "UPDATE orders SET n = random() WHERE id = :id"))
    assert counts(check(lite, projection)) == (0, 0, 2)


def test_a_check_previews_a_new_release_without_its_setup(lite: Kit) -> None:
    create(lite, ORDERS)
    place(lite, declare_orders(lite))
    new = declare_orders(lite, "UPDATE orders SET n = 10 * n WHERE id = :id", version=2)
    new.setup(lambda tx: 1 / 0)
    before = dump(lite, "orders")
    assert check(lite, new).changed == 2
    assert dump(lite, "orders") == before


@pytest.mark.parametrize("way", ["scavenge", "redact"])
def test_the_result_says_if_removed_data_may_explain_it(lite: Kit, way: str) -> None:
    create(lite, ORDERS)
    lite.store.append("person", NewEvent("Placed", {"name": "Ada"}))
    place(lite, projection := declare_orders(lite))
    assert not check(lite, projection).lacks_events
    if way == "scavenge":
        lite.store.delete_stream("person")
        lite.store.scavenge()
    else:
        lite.db.update_store("s", allow_redaction=True)
        lite.store.redact(pyesdb.select.stream("person"), data={"name": ""}, reason="test")
    lite.change("UPDATE orders SET n = 0")
    assert "Scavenged or redacted" in check(lite, projection).describe()
    lite.rebuild(projection, accept_loss=True)
    result = check(lite, projection)
    assert (result.ok, result.lacks_events) == (True, False)


# -- without a result


def test_a_store_that_was_never_projected_is_not_ok(lite: Kit) -> None:
    projection = declare_orders(lite)
    assert check(lite, projection).ok
    place(lite)
    with pytest.raises(pyesdb.RequestError, match="no checkpoint"):
        check(lite, projection)
    assert not lite.file.exists()


def test_a_check_needs_owns(lite: Kit) -> None:
    with pytest.raises(pyesdb.RequestError, match="`owns`"):
        check(lite, declare(lite))


def test_rows_of_another_history_are_not_compared(lite: Kit) -> None:
    create(lite, ORDERS)
    place(lite, projection := declare_orders(lite))
    lite.db.remove_store("s2")
    place(lite, store_ids="s2")
    with pytest.raises(pyesdb.HistoryChanged):
        check(lite, projection, "s2")


@on("sqlite", "async-sqlite", "psycopg", "async-psycopg-pool")
@pytest.mark.parametrize("way", ["failure", "refusal", "stop"])
def test_an_unfinished_check_raises_and_changes_nothing(kit: Kit, way: str) -> None:
    create(kit, ORDERS, "CREATE TABLE audit (n INTEGER)")
    place(kit, declare_orders(kit))
    before = dump(kit, "orders", "audit")
    statements: Any = {"failure": ["SELECT x"], "refusal": ["INSERT INTO audit VALUES (1)"]}
    errors = {"failure": HandlerFailed, "refusal": RebuildRefused, "stop": pyesdb.Ended}
    projection = declare_orders(kit, *statements.get(way, ()), batch=1)
    on_progress = (lambda *_: projection.stop()) if way == "stop" else None
    with pytest.raises(errors[way]):
        kit.call(projection.check, kit.store, kit.target, on_progress=on_progress)
    assert dump(kit, "orders", "audit") == before
    assert check(kit, declare_orders(kit)).ok


@on("sqlite", "psycopg")
def test_a_check_works_beside_a_running_projector(kit: Kit) -> None:
    create(kit, ORDERS)
    place(kit, projection := declare_orders(kit))
    with kit.running(projection.projector(kit.store, kit.target)):
        for count in 3, 4:
            place(kit, store_ids="s", count=1)
            projection.wait_for(kit.store, kit.target, count, timeout=60)
            result = check(kit, declare_orders(kit))
            assert (result.ok, result.rows) == (True, count)


def test_a_balance_near_zero_has_an_absolute_tolerance(lite: Kit) -> None:
    create(lite, "CREATE TABLE orders (shop PRIMARY KEY, balance REAL)")
    projection = declare(lite, "REPLACE INTO orders VALUES (:shop, 0.1 + 0.2 - 0.3)")
    projection.owns("orders", store="shop")
    place(lite, projection)
    lite.change("UPDATE orders SET balance = 0.1 + (0.2 - 0.3)")
    assert check(lite, projection).ok


@on("async-alchemy-postgres-asyncpg-session")
def test_one_connection_checks_tables_with_different_types(kit: Kit) -> None:
    projections: list[Any] = []
    for kind in "integer", "bigint":
        create(kit, f"CREATE TABLE {kind}s (shop TEXT, n {kind})")
        projections.append(declare(kit, f"INSERT INTO {kind}s VALUES (:shop, :n)", name=kind))
        projections[-1].owns(f"{kind}s", store="shop")
    place(kit, *projections)
    assert all(check(kit, projection).ok for projection in projections * 2)
