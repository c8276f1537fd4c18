"""The README's commands check a read model, erase a person, and set the tenant back."""

import re
import runpy
import shlex
import sqlite3
import subprocess
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.docs.examples import ROOT
from tests.support.server.serve_command import COMMAND

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

README = (ROOT / "README.md").read_text("utf-8")
EMAIL = "ada@example.org"
SHOP = """
from dataclasses import dataclass

from pyesdb import EventTypes
from pyesdb.projections import Projection
from pyesdb.worker import Worker

@dataclass
class Invoiced:
    customer: str
    email: str
    total: int

types = EventTypes()
types.add(Invoiced, name="Invoiced", person="customer", personal={"email": ""})

totals = Projection("totals")
totals.owns("totals", store="shop")

@totals.setup
def create_table(tx):
    tx.execute("CREATE TABLE IF NOT EXISTS totals (shop, customer, total, PRIMARY KEY (shop, customer))")

@totals.on("Invoiced")
def add(tx, event):
    tx.execute(
        "INSERT INTO totals VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET total = total + excluded.total",
        (event.store, event.json()["customer"], event.json()["total"]),
    )

worker = Worker(prefix="shop-")
worker.projection(totals, into="totals.db")
"""  # noqa: E501


def read_example(word: str) -> tuple[list[str], str]:
    """Return the arguments of the README's command with this word, and the output that it shows."""
    [(line, output)] = re.findall(rf"^(?:\$ )?pyesdb (.*{word}.*)\n([^`]*)", README, re.MULTILINE)
    return shlex.split(line), output


def run(*arguments: str, exit_code: int = 0) -> str:
    done = subprocess.run([*COMMAND, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == exit_code, done.stdout + done.stderr
    return done.stdout


def invoice(customer: str, email: str) -> NewEvent:
    return NewEvent("Invoiced", {"customer": customer, "email": email, "total": 30})


@pytest.fixture(autouse=True)
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYESDB_DATA_DIR", "data")
    Path("shop.py").write_text(SHOP, "utf-8")
    with pyesdb.open("data") as db:
        store = db.create_store("shop-7")
        store.append("customer-42", NewEvent("Registered", {"email": EMAIL}))
        store.append("invoice-1", invoice("42", EMAIL))


def test_check_prints_what_the_readme_shows() -> None:
    with pyesdb.open("data") as db:
        for _ in range(3):
            db.store("shop-7").append("others", [invoice("43", "") for _ in range(401)])
        runpy.run_path("shop.py")["worker"].run_until_idle(db)
    with closing(sqlite3.connect("totals.db")) as connection, connection:
        connection.execute("UPDATE totals SET total = 130 WHERE customer = '42'")
    arguments, output = read_example("--check")
    assert run(*arguments, exit_code=1) == output


def test_an_erased_person_stays_erased_after_the_set_back(tmp_path: Path) -> None:
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    run("backup", "ship", bucket.as_uri(), "--once")
    before_the_mistake = datetime.now(UTC).isoformat()
    with pyesdb.open("data") as db:
        db.store("shop-7").append("invoice-2", invoice("43", ""))

    run(*read_example("erase-person")[0])
    set_back, _ = read_example("--replace")
    set_back[set_back.index("--at") + 1] = before_the_mistake
    run(*set_back)

    with pyesdb.open("data") as db:
        events = [event.json() for event in db.store("shop-7").read_all(hidden=True) if event.data]
    assert events == [{"customer": "42", "email": "", "total": 30}]
