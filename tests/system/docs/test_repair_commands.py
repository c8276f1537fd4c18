"""The guides' commands check a read model, skip an event, erase a person and set a tenant back."""

import importlib
import re
import shlex
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import HandlerFailed
from tests.support.docs.commands import HOWTO
from tests.support.docs.examples import program
from tests.support.server.serve_command import COMMAND

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

EMAIL = "ada@example.org"
TYPES, _, _ = program(HOWTO / "erasure.md").partition("db = pyesdb.open")
WORKER = """
from pyesdb.projections import Projection
from pyesdb.worker import Worker

totals = Projection("totals")
totals.owns("totals", store="shop")

@totals.setup
def create_table(tx):
    tx.execute("CREATE TABLE IF NOT EXISTS totals (shop, customer, total, PRIMARY KEY (shop, customer))")

@totals.on("Registered")
def register(tx, event):
    tx.execute("INSERT INTO totals VALUES (?, ?, 0)", (event.store, event.json()["customer"]))

@totals.on("Invoiced")
def add(tx, event):
    cursor = tx.execute(
        "UPDATE totals SET total = total + ? WHERE shop = ? AND customer = ?",
        (event.json()["total"], event.store, event.json()["customer"]),
    )
    assert cursor.rowcount == 1, "the invoice needs its customer"

worker = Worker(prefix="shop")
worker.projection(totals, into="totals.db")
"""  # noqa: E501


def read_example(page: str, word: str) -> tuple[list[str], str]:
    """Return the arguments of the page's command with this word, and the output that it shows."""
    text = (HOWTO / page).read_text("utf-8")
    [(line, output)] = re.findall(rf"^(?:\$ )?pyesdb (.*{word}.*)\n([^`]*)", text, re.MULTILINE)
    return shlex.split(line), output


def run(*arguments: str, exit_code: int = 0) -> str:
    done = subprocess.run([*COMMAND, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == exit_code, done.stdout + done.stderr
    return done.stdout


def run_worker() -> None:
    with pyesdb.open("data") as db:
        importlib.import_module("shop").worker.run_until_idle(db)


def read_totals() -> dict[str, int]:
    with closing(sqlite3.connect("totals.db")) as connection:
        return dict(connection.execute("SELECT customer, total FROM totals"))


def invoice(customer: str, email: str = "") -> NewEvent:
    return NewEvent("Invoiced", {"customer": customer, "email": email, "total": 30})


def add_customer(store: pyesdb.Store, customer: str, email: str = "") -> None:
    """Append a registration and an invoice."""
    registered = NewEvent("Registered", {"customer": customer, "email": email})
    store.append(f"customer-{customer}", registered)
    store.append(f"invoice-{customer}", invoice(customer, email))


@pytest.fixture(autouse=True)
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYESDB_DATA_DIR", "data")
    Path("shop.py").write_text(TYPES + WORKER, "utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("shop", None)


@pytest.fixture
def _shop_with_1204_events() -> None:
    with pyesdb.open("data") as db:
        store = db.create_store("shop-7")
        add_customer(store, "42")
        add_customer(store, "43")
        store.append("others", [invoice("43") for _ in range(1200)])
    run_worker()


@pytest.mark.usefixtures("_shop_with_1204_events")
def test_check_prints_what_the_guide_shows() -> None:
    with closing(sqlite3.connect("totals.db")) as connection, connection:
        connection.execute("UPDATE totals SET total = 130 WHERE customer = '42'")
    arguments, output = read_example("projections.md", "--check")
    assert run(*arguments, exit_code=1) == output


@pytest.mark.usefixtures("_shop_with_1204_events")
def test_skip_prints_what_the_guide_shows_and_the_tenant_continues() -> None:
    arguments, output = read_example("projections.md", "--skip")
    with pyesdb.open("data") as db:
        store = db.store("shop-7")
        store.append("others", [NewEvent("Invoiced", {"customer": "42"}), invoice("42")])
        failing = store.read_all(after=1204).to_list()[0]
    with pytest.raises(HandlerFailed):
        run_worker()
    shown = re.sub(r"[0-9a-f-]{36}", str(failing.id), output).removesuffix("...\n")
    assert run(*arguments).startswith(shown)
    run_worker()
    assert read_totals()["42"] == 60


def test_an_erased_person_keeps_the_invoice_and_stays_erased_after_a_set_back(
    tmp_path: Path,
) -> None:
    with pyesdb.open("data") as db:
        store = db.create_store("shop")
        add_customer(store, "c7", EMAIL)
        store.append("wishlist-c7", NewEvent("Wished", {"title": "Emma"}))
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    run("backup", "ship", bucket.as_uri(), "--once")
    before_the_mistake = datetime.now(UTC).isoformat()
    with pyesdb.open("data") as db:
        add_customer(db.store("shop"), "c8")
    run_worker()

    run(*read_example("erasure.md", "erase-person")[0])
    run_worker()
    assert read_totals() == {"c7": 30, "c8": 30}

    set_back, _ = read_example("backup.md", "--replace")
    set_back[set_back.index("--store") + 1] = "shop"
    set_back[set_back.index("--at") + 1] = before_the_mistake
    run(*set_back)
    run_worker()
    assert read_totals() == {"c7": 30}
    with pyesdb.open("data") as db:
        events = [event.json() for event in db.store("shop").read_all(hidden=True) if event.data]
    assert events == [{"customer": "c7", "email": ""}, {"customer": "c7", "email": "", "total": 30}]
