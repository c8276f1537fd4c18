"""The everyday edits of a running application stop no tenant, and change none of its rows.

The handler `billed` reads a table that changes. An edit of that function needs `also_reads`.
"""

import importlib
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from pyesdb.projections import HandlersChanged
from pyesdb.projections.one_store import check
from tests.support.versions.fixtures import LATEST, Start, sources, start

__all__ = ["sources", "start"]

TABLES = """
CREATE TABLE products (shop TEXT, id TEXT, PRIMARY KEY (shop, id));
CREATE TABLE orders (shop TEXT, id TEXT, cents INT, PRIMARY KEY (shop, id));
CREATE TABLE invoices (shop TEXT, id TEXT, tax INT, PRIMARY KEY (shop, id));
CREATE TABLE taxes (rate INT);
INSERT INTO taxes VALUES (0);
"""
APPLICATION = {
    "money.py": "CENTS = 100\n",
    "money-1.dist-info/RECORD": "money.py,sha256=first,12\n",
    "shop/__init__.py": "",
    "shop/prices.py": "import money\n",
    "shop/events.py": """
from dataclasses import dataclass
import pyesdb

@dataclass
class Listed:
    product: str

@dataclass
class Placed:
    euros: int

@dataclass
class Wrapped:
    paper: str

types = pyesdb.EventTypes()
types.add(Listed)
types.add(Placed)
types.add(Wrapped)
""",
    "shop/models.py": """
import logging
import money
from pyesdb.projections import Projection
from shop import events, prices

products = Projection("products")
products.owns("products", store="shop")
orders = Projection("orders")
orders.owns("orders", store="shop")
invoices = Projection("invoices")
invoices.owns("invoices", store="shop")
ALL = [products, orders, invoices]

def to_cents(euros):
    return euros * money.CENTS

@products.on(events.Listed)
def listed(tx, event):
    tx.execute("INSERT INTO products VALUES (?, ?)", (event.store, event.body.product))

@orders.on(events.Placed)
def placed(tx, event):
    row = event.store, event.stream, to_cents(event.body.euros)
    tx.execute("INSERT INTO orders (shop, id, cents) VALUES (?, ?, ?)", row)

@orders.on(events.Wrapped)
def wrapped(tx, event):
    pass

@invoices.on("Placed")
def billed(tx, event):
    tx.execute("INSERT INTO invoices SELECT ?, ?, rate FROM taxes", (event.store, event.stream))
""",
    "shop/main.py": """
import pyesdb
from pyesdb.worker import Worker
from shop import events, models

def run(folder, day):
    with pyesdb.open(f"{folder}/events") as db:
        for name in "ada", "bob":
            store = db.create_store(name, exist_ok=True)
            store.append("catalog", pyesdb.NewEvent("Listed", {"product": f"rose-{day}"}))
            store.append(f"order-{day}", pyesdb.NewEvent("Placed", {"euros": 3}))
            store.append(f"order-{day}", pyesdb.NewEvent("Wrapped", {"paper": "red"}))
        worker = Worker(db, types=events.types)
        for projection in models.ALL:
            worker.projection(projection, into=f"{folder}/rows.db")
        worker.run_until_idle()
        return [repr(entry) for name in worker.plans for entry in worker.behind(name)]
""",
}


class Change(NamedTuple):
    """Replaces a text in a file of the application. Without `old`, it appends to the file."""

    file: str
    new: str
    old: str = ""


def in_models(new: str, old: str = "") -> Change:
    return Change("shop/models.py", new, old)


def in_events(new: str, old: str = "") -> Change:
    return Change("shop/events.py", new, old)


HELPER = "def to_cents(euros):\n    return euros * money.CENTS\n"
NOTE = in_events("    euros: int\n    note: str | None = None", "    euros: int")
REFUNDED = in_events("@dataclass\nclass Refunded:\n    reason: str\ntypes.add(Refunded)")
VERSION = in_models('Projection("orders", version=1)', 'Projection("orders")')
TRIGGER = "CREATE TRIGGER on_orders AFTER INSERT ON orders BEGIN {}; END"
THIS_ORDER = "WHERE shop = NEW.shop AND id = NEW.id"
EDITS: dict[str, list[Change | str]] = {
    "a comment": [in_models("# Each price includes the delivery.")],
    "a log line": [in_models("    logging.info('%s', event.id)\n    row =", "    row =")],
    "a renamed handler": [in_models("def on_placed", "def placed")],
    "a moved helper": [
        Change("shop/prices.py", HELPER),
        in_models("from shop.prices import to_cents\n", HELPER),
    ],
    "a rewritten helper": [in_models("sum([money.CENTS] * euros)", "euros * money.CENTS")],
    "a library's upgrade": [
        Change("money.py", "MILLS = 1000"),
        Change("money-1.dist-info/RECORD", "second", "first"),
    ],
    "an optional field": [NOTE],
    "an optional field with a column": [
        NOTE,
        "ALTER TABLE orders ADD note TEXT",
        in_models(
            'cents, note) VALUES (?, ?, ?, ?)", (*row, event.body.note)',
            'cents) VALUES (?, ?, ?)", row',
        ),
    ],
    "a renamed field with an upcaster": [
        in_events("    amount: int", "    euros: int"),
        in_events("types.add(Placed, version=2)", "types.add(Placed)"),
        in_events("types.upcast('Placed', from_version=1)(lambda old: {'amount': old['euros']})"),
        in_models("body.amount", "body.euros"),
    ],
    "a renamed class that keeps its type": [
        in_events("Ordered", "Placed"),
        in_events("add(Ordered, name='Placed')", "add(Ordered)"),
        in_models("events.Ordered", "events.Placed"),
    ],
    "a new class": [REFUNDED],
    "a new handler": [REFUNDED, in_models("orders.on(events.Refunded)(lambda tx, event: None)")],
    "a removed handler": [in_models("", "@orders.on(events.Wrapped)\n")],
    "an obsolete class, an unrelated one and a new version": [
        in_events("Refunded", "Wrapped"),
        in_events("reason: str", "paper: str"),
        in_models("events.Refunded", "events.Wrapped"),
        VERSION,
    ],
    "a handler for batches": [
        in_models("def placed", "@orders.on(events.Placed)\ndef placed"),
        in_models("orders.on_batch(events.Placed)(lambda tx, many: [placed(tx, e) for e in many])"),
    ],
    "another batch size": [in_models('Projection("orders", batch=1)', 'Projection("orders")')],
    "a new version": [VERSION],
    "a new projection": [
        "CREATE TABLE gifts (shop TEXT)",
        in_models("ALL.append(gifts := Projection('gifts'))\ngifts.owns('gifts', store='shop')"),
        in_models("GIFT = 'INSERT INTO gifts VALUES (?)'"),
        in_models("gifts.on(events.Wrapped)(lambda tx, event: tx.execute(GIFT, [event.store]))"),
    ],
    "an index": ["CREATE INDEX by_price ON orders (shop, cents)"],
    "an index in setup": [
        in_models("INDEX = 'CREATE INDEX IF NOT EXISTS by_id ON orders (id)'"),
        in_models("orders.setup(lambda tx: tx.execute(INDEX))"),
    ],
    "a column with a default": ["ALTER TABLE orders ADD state TEXT NOT NULL DEFAULT 'open'"],
    "a view": ["CREATE VIEW sales AS SELECT * FROM orders JOIN products USING (shop)"],
    "an audit trigger": [
        "CREATE TABLE audit (id TEXT)",
        TRIGGER.format("INSERT INTO audit VALUES (NEW.id)"),
    ],
    "a trigger that stamps the row": [
        "ALTER TABLE orders ADD stamp INT",
        TRIGGER.format(f"UPDATE orders SET stamp = random() {THIS_ORDER}"),
    ],
    "a trigger that reads another projection's table": [
        TRIGGER.format(
            "SELECT raise(ABORT, 'no id') FROM "
            "(WITH listed AS (SELECT id FROM products) SELECT id FROM listed) WHERE id IS NULL"
        )
    ],
    "a foreign key to another projection's table": [
        "ALTER TABLE orders RENAME TO earlier",
        """CREATE TABLE orders (shop TEXT, id TEXT, cents INT, product TEXT, PRIMARY KEY (shop, id),
            FOREIGN KEY (shop, product) REFERENCES products DEFERRABLE INITIALLY DEFERRED)""",
        "CREATE INDEX by_product ON orders (shop, product)",
        "INSERT INTO orders SELECT *, NULL FROM earlier",
        "DROP TABLE earlier",
    ],
}
"""A text is a statement that an administrator runs in the read model."""


class Shop:
    """Each release gets a folder of its own, and runs for a day, on which the tax rises."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.files = dict(APPLICATION)
        self.day = 0
        self.apply(TABLES)

    def apply(self, *changes: Change | str) -> None:
        for change in changes:
            if isinstance(change, str):
                with closing(sqlite3.connect(self.folder / "rows.db")) as connection:
                    connection.executescript(change)
            elif change.old:
                assert change.old in self.files[change.file]
                self.files[change.file] = self.files[change.file].replace(change.old, change.new)
            else:
                self.files[change.file] += f"{change.new}\n"

    def install(self) -> str:
        self.day += 1
        self.apply("UPDATE taxes SET rate = rate + 1")
        release = self.folder / f"release-{self.day}"
        for name, text in self.files.items():
            (release / name).parent.mkdir(parents=True, exist_ok=True)
            (release / name).write_text(text)
        return str(release)

    def deploy(self) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.syspath_prepend(self.install())
            try:
                assert importlib.import_module("shop.main").run(self.folder, self.day) == []
            finally:
                for name in [n for n in sys.modules if n.partition(".")[0] in ("shop", "money")]:
                    del sys.modules[name]
        self.check_rows()

    def check_rows(self) -> None:
        days = range(1, self.day + 1)
        assert self.query("SELECT cents FROM orders") == [300] * 2 * self.day
        assert self.query("SELECT tax FROM invoices ORDER BY shop, id") == [*days, *days]

    def query(self, statement: str) -> list[Any]:
        with closing(sqlite3.connect(self.folder / "rows.db")) as connection:
            return [value for (value,) in connection.execute(statement)]


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Shop:
    monkeypatch.setattr(check, "CLOCK_TICK_S", 0.0)
    return Shop(tmp_path)


NEXT_RELEASE = in_models("# The next release.")
"""Starts a check of the handlers, also after an edit of only the read model."""


@pytest.mark.parametrize("name", EDITS)
def test_an_edit_stops_no_tenant(shop: Shop, name: str) -> None:
    shop.deploy()
    shop.apply(*EDITS[name], NEXT_RELEASE)
    shop.deploy()


def test_an_edit_that_gives_other_rows_stops_the_tenants(shop: Shop) -> None:
    shop.deploy()
    shop.apply(Change("money.py", "10", "100"), *EDITS["a library's upgrade"])
    with pytest.raises(HandlersChanged, match="table orders"):
        shop.deploy()


IN_RELEASE = """
import importlib, sys
sys.path.insert(0, {release!r})
try:
    behind = importlib.import_module("shop.main").run({folder!r}, {day})
except pyesdb.ConflictError as error:
    behind = [type(error).__name__]
finally:
    sys.path.pop(0)
    for name in [n for n in sys.modules if n.partition(".")[0] in ("shop", "money")]:
        del sys.modules[name]
"""


@pytest.mark.slow
@pytest.mark.parametrize("was_rolled_back", [False, True])
def test_the_upgrade_stops_no_tenant(shop: Shop, start: Start, was_rolled_back: bool) -> None:
    """The changelog has no step for this application's code."""

    def deploy_before_upgrade() -> list[str]:
        released(IN_RELEASE.format(release=shop.install(), folder=str(shop.folder), day=shop.day))
        return released("behind")

    released = start(LATEST)
    assert deploy_before_upgrade() == []
    if was_rolled_back:
        shop.apply(in_models("1 + rate FROM", "rate FROM"))
        assert deploy_before_upgrade() == ["HandlersChanged"]
        shop.files = dict(APPLICATION)
        assert deploy_before_upgrade() == []
        shop.apply("UPDATE invoices SET tax = 2 WHERE id = 'order-2'")  # it was billed a day late
    shop.deploy()
    shop.apply(NEXT_RELEASE)
    shop.deploy()
