"""The command line, the server, its console and a worker, on Windows."""

import asyncio
import json
import os
import socket
import sqlite3
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import httpx
import pytest

import pyesdb
from pyesdb import NewEvent, encryption
from pyesdb.cli import exits
from pyesdb.model.time_zones import find_time_zone
from pyesdb.platform import IS_WINDOWS
from tests.support.waiting import equals, until
from tests.support.windows.processes import (
    PYESDB,
    last_word,
    output_of,
    run,
    running,
    signalled,
    stop,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_WINDOWS, reason="it needs Windows: see `make windows`"),
]

SERVE = "serve", "--data", "data", "--port", "0"
WORKER = """
from pyesdb import NewEvent, select
from pyesdb.projections import Projection
from pyesdb.worker import Worker

worker, orders = Worker("shops"), Projection("orders")
orders.owns("orders", store=None)

@worker.consumer("confirmations", select.event_type("Placed"))
def confirm(store, event):
    store.append(event.stream, NewEvent("Confirmed"))

@orders.setup
def create(tx):
    tx.execute("CREATE TABLE IF NOT EXISTS orders (name TEXT)")

@orders.on("Confirmed")
def insert(tx, event):
    tx.execute("INSERT INTO orders VALUES (?)", (event.stream,))

worker.projection(orders, into=lambda store_id: f"{store_id}.db")
"""


def test_pipes_carry_utf8_and_plain_line_ends() -> None:
    output_of(*PYESDB, "append", "注文", "Placed", '{"by": "Zoë 店"}', "--data", "data")
    printed = output_of(*PYESDB, "read", "注文", "--json", "--data", "data")
    assert "\r" not in printed
    assert json.loads(printed)["data"] == {"by": "Zoë 店"}


def test_printed_commands_are_for_powershell(monkeypatch: pytest.MonkeyPatch) -> None:
    printed = output_of(*PYESDB, "cluster", "init", "shop", "--nodes", "a=127.0.0.1")
    secret = os.path.abspath("shop/cluster.secret").replace("Zoë's", "Zoë''s")
    assert f"$env:PYESDB_TOKEN_FILE = '{secret}'" in printed
    monkeypatch.setattr("sys.executable", r"C:\shop\python.exe")
    assert encryption.remedy().startswith(r"C:\shop\python.exe -m pip")
    monkeypatch.setattr("sys.executable", r"C:\my shop\python.exe")
    assert encryption.remedy().startswith(r"& 'C:\my shop\python.exe' -m pip")


def test_the_doctor_finds_no_problem() -> None:
    pyesdb.open("data").close()
    assert "fsync takes" in output_of(*PYESDB, "doctor", "--data", "data")


@pytest.mark.parametrize(
    "words",
    [
        "cluster dev --data nodes",
        "demo --cluster",
        "serve --data data --port 0 --cluster shop --node a --nodes a=127.0.0.1",
    ],
)
def test_a_node_of_a_cluster_is_refused(words: str) -> None:
    ended = run(*PYESDB, *words.split())
    assert ended.returncode == exits.USAGE
    assert b"cannot run on Windows: use a single `pyesdb serve`" in ended.stderr
    assert os.listdir() == []


def test_a_server_serves_its_directory_to_clients_and_refuses_a_second_use_of_its_port(
    tmp_path: Path,
) -> None:
    async def append(url: str) -> None:
        assert isinstance(asyncio.get_running_loop(), asyncio.ProactorEventLoop)
        async with pyesdb.open_async(url) as db:
            await db.store().append("s", NewEvent("Placed"))

    with running(*signalled("SIGBREAK", *SERVE)) as server:
        url = last_word(server)
        assert len(list(tmp_path.glob("local/pyesdb/*.token"))) == 1
        asyncio.run(append(url))
        assert "Placed" in output_of(*PYESDB, "read", "s", "--url", url)
        assert b"pyesdb serve" in run(*PYESDB, "read", "s", "--data", "data").stderr
        second = run(*PYESDB, "serve", "--data", "other", "--port", url.rpartition(":")[2])
        assert b"cannot listen" in second.stderr
        assert stop(server) == exits.OK
    assert list(tmp_path.glob("local/pyesdb/*")) == []


def test_a_server_survives_more_connections_than_its_loop_can_watch() -> None:
    with running(*PYESDB, *SERVE) as server, ExitStack() as stack:
        url = last_word(server)
        db = stack.enter_context(pyesdb.open(url, timeout=100))
        address = "127.0.0.1", int(url.rpartition(":")[2])
        idle = [stack.enter_context(socket.create_connection(address)) for _ in range(600)]
        with suppress(ConnectionError):
            assert idle[-1].recv(1) == b""  # so the server has accepted them all
        assert db.store().append("s", NewEvent("E")).version == 0


def test_the_console_shows_an_event() -> None:
    with pyesdb.open("data") as db:
        db.store().append("注文-1", NewEvent("OrderPlaced"))
    with (
        running(*PYESDB, "console", "data", "--port", "0") as console,
        httpx.Client(follow_redirects=True, trust_env=False, timeout=100) as browser,
    ):
        home = browser.get(last_word(console)).raise_for_status()
        page = browser.get(home.url.join("/stores/default")).raise_for_status()
        assert "注文-1" in page.text
        style = page.text.partition('rel="stylesheet" href="')[2].partition('"')[0]
        assert browser.get(page.url.join(style)).headers["content-type"].startswith("text/css")


def test_the_console_knows_time_zones() -> None:
    assert find_time_zone("Europe/Warsaw") is not None


def projected() -> list[tuple[str]]:
    with closing(sqlite3.connect("default.db")) as connection:
        try:
            return connection.execute("SELECT name FROM orders").fetchall()
        except sqlite3.OperationalError:  # the table is not there yet
            return []


@pytest.mark.parametrize(("through_server", "signal"), [(False, "SIGINT"), (True, "SIGBREAK")])
def test_a_worker_consumes_projects_and_stops(through_server: bool, signal: str) -> None:
    Path("shops.py").write_text(WORKER, "utf-8")
    with pyesdb.open("data") as db:
        db.store().append("order-1", NewEvent("Placed"))
    with ExitStack() as stack:
        target = "--data", "data"
        if through_server:
            target = "--url", last_word(stack.enter_context(running(*PYESDB, *SERVE)))
        worker = stack.enter_context(running(*signalled(signal, "work", "shops:worker", *target)))
        until(lambda: equals(projected(), [("order-1",)]))
        assert stop(worker) == exits.OK


def test_ctrl_c_ends_a_command_that_waits_for_events() -> None:
    with pyesdb.open("data") as db:
        db.store().append("s", NewEvent("E"))
    with running(*signalled("SIGINT", "tail", "--data", "data", "--json")) as tail:
        last_word(tail)
        assert stop(tail) in (exits.OK, exits.INTERRUPTED)


def test_a_command_ends_quietly_if_its_reader_has_ended() -> None:
    with pyesdb.open("data") as db:
        db.store().append("s", [NewEvent("E", {"text": "x" * 500}) for _ in range(2000)])
    with running(*PYESDB, "read", "s", "--data", "data", "--json") as read:
        last_word(read)
        assert read.stdout is not None
        read.stdout.close()
        assert read.wait(100) == exits.CLOSED_PIPE


def test_bench_measures_the_disk() -> None:
    output_of(*PYESDB, "bench", "--data", ".", "--seconds", "0.1")
    assert os.listdir() == []
