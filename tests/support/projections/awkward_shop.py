"""A read model with a path, generated keys, a table without a key, and awkward names.

`Shop` also computes from the events which rows each tenant should have, without any SQL.
"""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

from pyesdb import NewEvent, RecordedEvent
from pyesdb.projections import AsyncProjection, Projection
from tests.support.projections.incidents import DEFERRED
from tests.support.projections.kits import Kit, Tx
from tests.support.projections.owning import create

TENANTS = "s-1", "s-10", "s_1"
"""A prefix or a LIKE pattern would confuse them."""
ORDERS = '"Order ""Head"""'
LINES = '"order.lines"'
TOTALS = '"Totals; --"'
NOTES = '"Notes"'
"""Users write it, and no projection declares it."""
SHOP = '"Shop\'s Id"'

Row = tuple[Any, ...]


def name_words(schema: str) -> str:
    """The table without a key. In PostgreSQL, it is outside the search path."""
    return f'"Beside {schema}"."group"' if schema else '"main"."group"'


def declare_shop(
    kind: str,
    schema: str,
    name: str = "shop",
    version: int = 1,
    after_event: Callable[[Any], object] = lambda tx: None,
    replaces: str | None = None,
) -> Any:
    """Build the projection for a kit's kind and schema. An order has its writer's version."""
    statements = (
        f"""INSERT INTO {ORDERS} AS o ({SHOP}, "select", version, amount)
        VALUES (:shop, :order, {version}, :amount) ON CONFLICT ({SHOP}, "select")
        DO UPDATE SET amount = o.amount + excluded.amount, version = excluded.version""",
        f"""INSERT INTO {LINES} ("Order", "Größe", cents) VALUES (
        (SELECT id FROM {ORDERS} WHERE {SHOP} = :shop AND "select" = :order), :position, :cents
        )""",
        f"INSERT INTO {name_words(schema)} VALUES (:shop, :word)",
        f"""INSERT INTO {TOTALS} AS t VALUES (:shop, :cents, 1) ON CONFLICT ({SHOP})
        DO UPDATE SET cents = t.cents + excluded.cents, sales = t.sales + 1""",
    )
    run_sql = Tx(kind)

    def run(tx: Any, statement: str, event: RecordedEvent) -> Any:
        values = event.json() | {"shop": event.store, "position": event.position}
        values["amount"] = values["cents"] / 4  # exact as a float
        return run_sql(tx, statement, **{k: v for k, v in values.items() if f":{k}" in statement})

    def handle(tx: Any, event: RecordedEvent) -> None:
        for statement in statements:
            run(tx, statement, event)
        after_event(tx)

    async def handle_async(tx: Any, event: RecordedEvent) -> None:
        for statement in statements:
            await run(tx, statement, event)
        after_event(tx)

    is_async = kind.startswith("async")
    projection_class = AsyncProjection if is_async else Projection
    projection: Any = projection_class(name, version=version, replaces=replaces, batch=4)
    projection.on("Sold")(handle_async if is_async and kind != "async-sqlite" else handle)
    projection.owns(LINES, store=f"Order.{SHOP}", generated=["id"])
    projection.owns(ORDERS, store=SHOP, generated=["id"])
    projection.owns(name_words(schema), store=SHOP)
    projection.owns(TOTALS, store=SHOP)
    return projection


class TenantRows(NamedTuple):
    """A tenant's rows by their stable keys, without the generated ones."""

    orders: dict[int, Row]
    lines: dict[tuple[int, int], int | None]
    totals: dict[str, Row]
    words: Counter[str | None]


NO_ROWS = TenantRows({}, {}, {}, Counter())


class Shop:
    """The tenants of a kit, and their tables. Some rows there belong to no tenant."""

    def __init__(self, kit: Kit, seed: str) -> None:
        print(f"--seed={seed}")
        self.kit = kit
        self.random = Random(seed)
        self.words = name_words(kit.schema)
        self.stores = {tenant: kit.call(kit.db.create_store, tenant) for tenant in TENANTS}
        self._sales: dict[str, dict[int, dict[str, Any]]] = {tenant: {} for tenant in TENANTS}
        """The data of each tenant's events, by position."""
        if kit.schema:
            kit.change(f'CREATE SCHEMA "Beside {kit.schema}"')
        create(
            kit,
            f"""CREATE TABLE {ORDERS} (id SERIAL PRIMARY KEY, {SHOP} TEXT, "select" INTEGER,
            version INTEGER, amount FLOAT, UNIQUE ({SHOP}, "select"))""",
            f"""CREATE TABLE {LINES} (id SERIAL PRIMARY KEY, "Order" INTEGER REFERENCES {ORDERS},
            "Größe" INTEGER, cents INTEGER, UNIQUE ("Order", "Größe"))""",
            f"CREATE TABLE {self.words} ({SHOP} TEXT, word TEXT)",
            f"CREATE TABLE {TOTALS} ({SHOP} TEXT PRIMARY KEY, cents INTEGER, sales INTEGER)",
            f"""CREATE TABLE {NOTES} ({SHOP} TEXT REFERENCES {TOTALS} ON DELETE {DEFERRED},
            note TEXT)""",
            f"INSERT INTO {ORDERS} ({SHOP}, \"select\") VALUES (NULL, 1), ('S-1', 1)",
            f'INSERT INTO {LINES} ("Order", "Größe") VALUES (NULL, 1), (1, 1), (2, 1)',
            f"INSERT INTO {self.words} VALUES (NULL, 'tea'), ('s-1 ', 'tea')",
            f"INSERT INTO {NOTES} VALUES (NULL, 'for all')",
        )

    def declare(self, *arguments: Any, **options: Any) -> Any:
        return declare_shop(self.kit.kind, self.kit.schema, *arguments, **options)

    def run(self, method: Any, tenant: str, **options: Any) -> Any:
        """Call a projection's method for a tenant."""
        return self.kit.call(method, self.stores[tenant], self.kit.target, **options)

    def sell(self, tenant: str, count: int) -> None:
        """Append random sales, each after an event that no projection selects."""
        for _ in range(count):
            sale = {
                "order": self.random.randrange(6),
                "cents": self.random.randrange(1, 1000),
                "word": self.random.choice(["tea", "Tea", "it's", "", None]),
            }
            events = [NewEvent("Viewed"), NewEvent("Sold", sale)]
            self.kit.call(self.stores[tenant].append, "sales", events)
            self._sales[tenant][2 * len(self._sales[tenant]) + 2] = sale

    def expect_rows(self, tenant: str, version: int = 1) -> TenantRows:
        """Compute the rows that the tenant's events give."""
        sales = self._sales[tenant]
        cents = Counter[int]()
        for sale in sales.values():
            cents[sale["order"]] += sale["cents"]
        return TenantRows(
            {order: (version, total / 4) for order, total in cents.items()},
            {(sale["order"], position): sale["cents"] for position, sale in sales.items()},
            {tenant: (cents.total(), len(sales))},
            Counter(sale["word"] for sale in sales.values()),
        )

    def dump(self) -> Dump:
        """Read every table and view, with those of PyESDB."""
        if not self.kit.schema:
            query = "SELECT name, sql FROM sqlite_master WHERE type <> 'index'"
        else:
            query = f"""SELECT relname, pg_get_viewdef(oid) FROM pg_class
            WHERE relnamespace = '{self.kit.schema}'::regnamespace AND relkind IN ('r', 'v')"""
        catalog = self.kit.rows(query)
        names = {'"' + name.replace('"', '""') + '"' for name, _ in catalog} - {'"group"'}
        tables = {name: self._read(name) for name in names}
        return Dump(tables | {"words": self._read(self.words), "catalog": sorted(catalog)})

    def _read(self, table: str) -> list[Row]:
        return sorted(self.kit.rows(f"SELECT * FROM {table}"), key=repr)


class Dump(dict[str, list[Row]]):
    """The rows of each table."""

    def list_rows(self) -> list[tuple[str | None, str, Row]]:
        """Return the application's rows, each after its tenant and its table."""
        shops = {row[0]: row[1] for row in self[ORDERS]}
        return [
            *[(row[1], ORDERS, row) for row in self[ORDERS]],
            *[(shops.get(row[1]), LINES, row) for row in self[LINES]],
            *[(row[0], table, row) for table in ("words", TOTALS) for row in self[table]],
            *[(None, NOTES, row) for row in self[NOTES]],
        ]

    def without(self, *tenants: str) -> list[tuple[str | None, str, Row]]:
        """Return the rows that these tenants do not own, with their generated keys."""
        return [entry for entry in self.list_rows() if entry[0] not in tenants]

    def select(self, tenant: str, table: str) -> list[Row]:
        return [row for *place, row in self.list_rows() if place == [tenant, table]]

    def rows_of(self, tenant: str) -> TenantRows:
        orders = self.select(tenant, ORDERS)
        numbers = {order_id: number for order_id, _, number, *_ in orders}
        lines = self.select(tenant, LINES)
        return TenantRows(
            {number: (version, amount) for _, _, number, version, amount in orders},
            {(numbers[order_id], position): cents for _, order_id, position, cents in lines},
            {shop: (cents, sales) for shop, cents, sales in self.select(tenant, TOTALS)},
            Counter(word for _, word in self.select(tenant, "words")),
        )
