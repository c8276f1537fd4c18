"""PyESDB works under `-X lazy_imports=all`, where an unused import never runs."""

import ast
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from textwrap import dedent

import pytest

import pyesdb
from tests.support.programs import library

pytestmark = pytest.mark.slow

SOURCE = Path(pyesdb.__file__).parent
PYTHON = sys.executable, "-X", "lazy_imports=all"

LIBRARY = """
import asyncio, sys, pyesdb

with pyesdb.open(sys.argv[1]) as db:
    store = db.create_store("shop", allow_redaction=True)
    store.append("order-1", pyesdb.NewEvent("Placed", {"name": "Ada"}))
    try:
        store.append("order-1", pyesdb.NewEvent("Placed"), expected=7)
    except pyesdb.WrongExpectedVersion:
        print("refused")
    store.redact(pyesdb.select.stream("order-1"), data={"name": ""}, reason="asked")
    store.scavenge()
    assert store.verify().ok
    db.backup_store("shop", "shop.backup")
    db.restore_backup("shop.backup", as_="copy")
    print(db.store("copy").sql("SELECT count(*) FROM events").rows[0][0])

async def main():
    async with pyesdb.open_async(sys.argv[1]) as db:
        print((await db.store("copy").read("order-1").first()).type)

asyncio.run(main())
"""
WORKER = """
import sqlite3, sys, pyesdb
from pyesdb.projections import Projection
from pyesdb.worker import Worker

worker = Worker(sys.argv[1])
orders = Projection("orders")
orders.owns("orders", store="store")

@orders.setup
def create_table(tx):
    tx.execute("CREATE TABLE IF NOT EXISTS orders (store TEXT, stream TEXT)")

@orders.on("Placed")
def insert_order(tx, event):
    tx.execute("INSERT INTO orders VALUES (?, ?)", (event.store, event.stream))

@worker.consumer("mails", pyesdb.select.event_type("Placed"))
def send_mail(store, event):
    print("mail for", event.stream)

@worker.schedule("nightly", "0 3 * * *", tz="Europe/Zurich")
def tidy(store, tick):
    pass

worker.projection(orders, into="orders.db")
with pyesdb.open(sys.argv[1]) as db:
    db.create_store("shop").append("order-1", pyesdb.NewEvent("Placed"))
    worker.run_until_idle(db)
    orders.catch_up(db.store("shop"), "alone.db")
for file in "orders.db", "alone.db":
    print(*sqlite3.connect(file).execute("SELECT * FROM orders").fetchone())
"""


def run(folder: Path, *words: str) -> str:
    done = subprocess.run(
        [*PYTHON, *words], cwd=folder, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture
def server(tmp_path: Path) -> Iterator[str]:
    command = [*PYTHON, "-m", "pyesdb", "serve", "--port", "0", "--data", "served", "--insecure"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().split()[-1]
        finally:
            process.terminate()
    assert process.returncode == 0 or os.name == "nt"


@pytest.fixture(params=["directory", "server"])
def address(request: pytest.FixtureRequest) -> str:
    return request.getfixturevalue("server") if request.param == "server" else "data"


@pytest.mark.smoke
def test_the_library_works(address: str, tmp_path: Path) -> None:
    assert run(tmp_path, "-c", LIBRARY, address) == "refused\n1\nPlaced\n"


def test_a_worker_and_a_projection_work(address: str, tmp_path: Path) -> None:
    assert run(tmp_path, "-c", WORKER, address) == "mail for order-1\nshop order-1\nshop order-1\n"


def test_the_command_line_works(tmp_path: Path) -> None:
    command = "-m", "pyesdb", "--data", "data"
    run(tmp_path, *command, "append", "order-1", "Placed")
    assert json.loads(run(tmp_path, *command, "read", "order-1", "--json"))["type"] == "Placed"
    assert "default" in run(tmp_path, *command, "store", "list")
    assert "append" in run(tmp_path, *command, "--help")


def test_a_server_answers_http(server: str) -> None:
    for path in "/", "/api/v1/stores", "/api/v1/openapi.json", "/metrics":
        with closing(HTTPConnection(server.removeprefix("pyesdb://"))) as connection:
            connection.request("GET", path)
            assert connection.getresponse().status < 400, path


def find_shadowed_modules() -> Iterator[tuple[str, str]]:
    """Yield each package that exports a name which is also the name of one of its modules."""
    for file in sorted(SOURCE.rglob("__init__.py")):
        package = ".".join(file.parent.relative_to(SOURCE.parent).parts)
        for node in ast.parse(file.read_text("utf-8")).body:
            if isinstance(node, ast.ImportFrom) and node.module != package:
                names = [alias.asname or alias.name for alias in node.names]
                yield from ((package, n) for n in names if file.with_name(f"{n}.py").exists())


@pytest.mark.parametrize(("package", "name"), list(find_shadowed_modules()))
def test_a_module_does_not_replace_the_function_of_its_name(
    package: str, name: str, tmp_path: Path
) -> None:
    program = f"""
        from importlib import import_module
        import_module("{package}.{name}")
        print(callable(import_module("{package}").{name}))
    """
    assert run(tmp_path, "-c", dedent(program)) == "True\n"


def test_the_decoder_knows_the_same_calls(tmp_path: Path) -> None:
    program = """
        import sys
        from pyesdb.model.calls.administration import Request
        from pyesdb.model.calls.queries import Query
        from pyesdb.wire import codec

        def count():
            return len(Request.__subclasses__() + Query.__subclasses__())

        codec.DEFINED_IN
        known = count()
        from pyesdb.cli.preloading import preload
        preload("cluster", "operations", "server")
        print(count() - known)
    """
    assert run(tmp_path, "-c", dedent(program)) == "0\n"


@pytest.mark.parametrize(
    ("missing", "statement", "extra"),
    [
        ("websockets", "pyesdb.open('pyesdb://127.0.0.1:1')", "client"),
        ("websockets", "asyncio.run(pyesdb.open_async('pyesdb://127.0.0.1:1')._open())", "client"),
        ("websockets", "import_module('pyesdb.server')", "server"),
        ("eventsourcing", "import_module('pyesdb.eventsourcing')", "eventsourcing"),
        ("re2", "print(groups._create_group(None, None, 0))", "kurrent"),
    ],
)
def test_a_missing_extra_is_named(missing: str, statement: str, extra: str, tmp_path: Path) -> None:
    program = f"""
        import asyncio, sys, pyesdb
        from importlib import import_module
        from pyesdb.transfer.kurrent import groups

        sys.modules["{missing}"] = None
        try:
            {statement}
        except (ImportError, pyesdb.RequestError) as error:
            print(error)
    """
    assert f"pyesdb[{extra}]" in run(tmp_path, "-c", dedent(program))


def test_the_django_app_notices_overrides_before_its_first_use(tmp_path: Path) -> None:
    library("django")
    program = """
        import django
        from django.conf import settings
        from django.test import override_settings

        settings.configure(INSTALLED_APPS=["pyesdb.django"], PYESDB={"TARGET": "data"})
        django.setup()
        with override_settings(ALLOWED_HOSTS=[]):
            from pyesdb.django import runners
            print(len(runners._host_overrides))
    """
    assert run(tmp_path, "-c", dedent(program)) == "1\n"
