"""Checks examples/shops/with_litestar.py, imported as `shop`."""

import asyncio
import re
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from uuid import uuid4

import httpx
from litestar.testing import TestClient
from waiting import wait_until

import pyesdb
from shop import app, sent, totals, types


def total_of(tenant: str) -> int:
    with closing(sqlite3.connect("totals.db")) as connection:
        query = "SELECT sum(total) FROM totals WHERE tenant = ?"
        return connection.execute(query, (tenant,)).fetchone()[0]


def test_orders_are_placed_and_read():
    with TestClient(app) as client:  # `with` runs the lifespan
        assert client.get("/nobody/orders/1").status_code == 404
        assert client.post("/No-Body").status_code == 422
        assert client.post("/acme").status_code == 201

        key = {"Idempotency-Key": str(uuid4())}
        first = client.post("/acme/orders/1", json={"total": 30}, headers=key)
        again = client.post("/acme/orders/1", json={"total": 30}, headers=key)
        assert (first.status_code, again.status_code) == (201, 201)
        assert first.json() == again.json()
        assert client.post("/acme/orders/1", json={"total": 30}).status_code == 409  # Refused
        assert client.post("/acme/orders/1", json={"total": "much"}).status_code == 400

        seen = client.get("/acme/orders/1").json()["version"]
        hers = client.post("/acme/orders/1/notes", params={"seen": seen}, json={"text": "gift"})
        his = client.post("/acme/orders/1/notes", params={"seen": seen}, json={"text": "red"})
        assert (hers.status_code, his.status_code) == (201, 409)
        assert his.json()["code"] == "wrong_expected_version"

        gone = client.post("/acme/orders/1/cancel", json={"reason": "too late"})
        assert gone.json() == {"version": 2, "order": {"total": 30, "cancelled": True}}
        history = client.get("/acme/orders/1").json()["events"]
        assert [event["data"] for event in history][:2] == [{"total": 30}, {"text": "gift"}]

        wait_until(lambda: ("tenant-acme", "order-1", 30) in sent)
        wait_until(lambda: total_of("tenant-acme") == 30)


@contextmanager
def server():
    process = subprocess.Popen(
        [
            sys.executable,
            "-m",
            "uvicorn",
            "shop:app",
            "--port",
            "0",
            "--no-access-log",
            "--timeout-graceful-shutdown",
            "5",
        ],
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        log = ""
        while "running on" not in log:
            line = process.stderr.readline()
            assert line, log
            log += line
        yield re.search(r"http://127\.0\.0\.1:\d+", log)[0]
    finally:
        process.terminate()
        process.communicate(timeout=60)


def check_feed_after_a_set_back(shop, store_id):
    """An open feed, and one that resumes, tell the browser to reload and to forget its last id."""
    with pyesdb.open("shop-data") as db, httpx.stream("GET", f"{shop}/feed", timeout=30) as feed:
        db.backup_store(store_id, "feed.backup")
        httpx.post(f"{shop}/orders/9999", json={"total": 1}, timeout=30)
        lines = feed.iter_lines()
        last_id = next(line for line in lines if line.startswith("id: ")).removeprefix("id: ")
        db.restore_backup("feed.backup", replace=True)
        assert {"event: reload", "id: "} <= set(lines)
    resumed = httpx.get(f"{shop}/feed", headers={"Last-Event-ID": last_id}, timeout=30)
    assert resumed.status_code == 200
    assert {"event: reload", "id: ", "data: {}"} <= set(resumed.text.splitlines())


def test_two_processes_lose_no_order():
    with ExitStack() as stack:
        one, two = (stack.enter_context(server()) for _ in range(2))
        httpx.post(f"{one}/globex", timeout=60)
        workers = set()
        with httpx.stream("GET", f"{two}/globex/feed", timeout=30) as feed:
            for number in range(20):
                address = f"{(one, two)[number % 2]}/globex/orders/{number}"
                workers.add(
                    httpx.post(address, json={"total": number}, timeout=60).json()["worker"]
                )
            data = (line for line in feed.iter_lines() if line.startswith("data: "))
            assert [next(data) for _ in range(20)] == [f'data: {{"total":{n}}}' for n in range(20)]
        assert len(workers) == 2
        wait_until(lambda: total_of("tenant-globex") == sum(range(20)))
        httpx.post(f"{one}/hooli", timeout=60)
        check_feed_after_a_set_back(f"{one}/hooli", "tenant-hooli")

    with pyesdb.open("shop-data") as db:
        assert sum(1 for _ in db.store("tenant-globex").read_all()) == 20  # nothing is lost


async def test_a_replay_gives_the_same_totals():
    async with pyesdb.open_async("shop-data", types=types) as db:
        result = await totals.check(db.store("tenant-globex"), "totals.db")
    assert (result.ok, result.rows) == (True, 20), result.describe()


test_orders_are_placed_and_read()
test_two_processes_lose_no_order()
asyncio.run(test_a_replay_gives_the_same_totals())
