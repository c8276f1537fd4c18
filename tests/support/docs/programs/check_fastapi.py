"""Checks examples/shops/with_fastapi.py, imported as `shop`."""

import os
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import patch
from uuid import uuid4

import httpx2
from fastapi.testclient import TestClient
from waiting import wait_until

import pyesdb
from pyesdb.projections.transactions.origin import Origin
from shop import app, sent, sessions, totals


def alembic(*arguments):
    config = Path(os.environ["SHOPS"], "alembic.ini")
    subprocess.run([sys.executable, "-m", "alembic", "-c", config, *arguments], check=True)


def test_orders_are_placed_and_read():
    with TestClient(app) as client:  # `with` runs the lifespan
        assert client.post("/nobody/orders/1", json={"total": 30}).status_code == 404
        assert client.post("/No-Body", json={}).status_code == 422
        assert client.post("/acme").status_code == 201

        key = {"Idempotency-Key": str(uuid4())}
        first = client.post("/acme/orders/1", json={"total": 30}, headers=key)
        again = client.post("/acme/orders/1", json={"total": 30}, headers=key)
        assert (first.status_code, again.status_code) == (201, 201)
        assert first.json() == again.json()
        assert client.post("/acme/orders/1", json={"total": 30}).status_code == 409  # another order
        assert client.post("/acme/orders/2", json={"total": "much"}).status_code == 422

        assert client.get("/acme/orders/1").json() == {"total": 30, "notes": []}
        assert client.get("/acme/orders/2").status_code == 404
        assert client.post("/acme/orders/2/notes", json={"text": "gift"}).status_code == 404


def test_if_match_guards_a_note():
    with TestClient(app) as client:
        client.post("/hooli")
        client.post("/hooli/orders/1", json={"total": 30})

        def add(text, etag=None):
            headers = {"If-Match": etag} if etag else {}
            return client.post("/hooli/orders/1/notes", json={"text": text}, headers=headers)

        seen = client.get("/hooli/orders/1").headers["ETag"]
        gift = add("gift", seen)
        assert gift.json()["notes"] == ["gift"]
        assert add("red", seen).status_code == 412
        assert add("red", "0").status_code == 422
        assert client.get("/hooli/orders/1").headers["ETag"] == gift.headers["ETag"]
        assert add("red", gift.headers["ETag"]).json()["notes"] == ["gift", "red"]
        assert add("soon").json()["notes"] == ["gift", "red", "soon"]


def test_background_work_updates_totals_and_sends_mails():
    with TestClient(app) as client:
        client.post("/globex")
        for number in range(10):
            position = client.post(f"/globex/orders/{number}", json={"total": 5}).json()["position"]
        query = f"/globex/totals?position={position}"
        answers = (client.get(query) for _ in range(20))  # repeated as Retry-After asks
        answer = next(answer for answer in answers if answer.status_code != 503)
        assert answer.json() == {"orders": 10, "amount": 50}
        wait_until(lambda: len({mail for mail in sent if mail[0] == "shop-globex"}) == 10)

        result = client.portal.call(totals.check, app.state.db.store("shop-globex"), sessions)
        assert (result.ok, result.events) == (True, 10), result.describe()


def test_a_removed_tenant_gets_404_although_its_rows_remain():
    with TestClient(app) as client:
        assert client.get("/globex/totals").json()["orders"] == 10
        client.portal.call(app.state.db.remove_store, "shop-globex")
        assert client.get("/globex/totals").status_code == 404
        assert client.get("/globex/feed").status_code == 404


def test_a_request_that_waits_during_a_set_back_can_be_repeated():
    async def set_back(*_):
        pause.stop()
        await app.state.db.restore_backup("early.backup", replace=True)

    with TestClient(app) as client:
        client.post("/umbrella")
        kept = client.post("/umbrella/orders/1", json={"total": 5}).json()["position"]
        client.portal.call(app.state.db.backup_store, "shop-umbrella", "early.backup")
        undone = client.post("/umbrella/orders/2", json={"total": 7}).json()["position"]

        pause = patch.object(Origin, "sleep", set_back)  # `wait_for` calls it between two polls
        pause.start()
        answer = client.get(f"/umbrella/totals?position={undone + 1}")
        assert (answer.status_code, answer.json()) == (503, {"code": "store_removed"})

        answers = (client.get(f"/umbrella/totals?position={kept}") for _ in range(20))
        answer = next(answer for answer in answers if answer.status_code != 503)
        assert answer.json() == {"orders": 1, "amount": 5}


def check_feed_after_a_set_back(shop, store_id):
    """An open feed, and one that resumes, tell the browser to reload and to forget its last id."""
    with pyesdb.open("shop-data") as db, httpx2.stream("GET", f"{shop}/feed", timeout=30) as feed:
        db.backup_store(store_id, "feed.backup")
        httpx2.post(f"{shop}/orders/9999", json={"total": 1}, timeout=30)
        lines = feed.iter_lines()
        last_id = next(line for line in lines if line.startswith("id: ")).removeprefix("id: ")
        db.restore_backup("feed.backup", replace=True)
        assert {"event: reload", "id: "} <= set(lines)
    resumed = httpx2.get(f"{shop}/feed", headers={"Last-Event-ID": last_id}, timeout=30)
    assert resumed.status_code == 200
    assert {"event: reload", "id: ", "data: {}"} <= set(resumed.text.splitlines())


def test_two_workers_lose_no_order():

    server = subprocess.Popen(
        [
            sys.executable,
            "-m",
            "uvicorn",
            "shop:app",
            "--workers",
            "2",
            "--port",
            "0",
            "--timeout-graceful-shutdown",
            "5",
            "--no-access-log",
        ],
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        log = ""
        while log.count("startup complete") < 2:
            line = server.stderr.readline()
            assert line, log
            log += line
        shop = re.search(r"http://127\.0\.0\.1:\d+", log)[0] + "/initech"
        httpx2.post(shop, timeout=60)

        def place(number):
            answer = httpx2.post(f"{shop}/orders/{number}", json={"total": 1}, timeout=30)
            return answer.status_code, answer.json().get("worker")

        numbers = [n // 2 for n in range(100)]  # each of 50 orders twice: one request gets 409
        with httpx2.stream("GET", f"{shop}/feed", timeout=30) as feed:
            with ThreadPoolExecutor(4) as pool:
                answers = list(pool.map(place, numbers))
            while len({worker for status, worker in answers if status == 201}) < 2:
                answers.append(place(len(answers)))  # until both workers have stored some
            placed = sum(status == 201 for status, _ in answers)
            assert (placed, len(answers) - placed) == (len(answers) - 50, 50)
            lines = (line for line in feed.iter_lines() if line.startswith("event: "))
            assert [next(lines) for _ in range(placed)] == ["event: OrderPlaced"] * placed
        total = {"orders": placed, "amount": placed}
        wait_until(lambda: httpx2.get(f"{shop}/totals", timeout=60).json() == total)
        check_feed_after_a_set_back(shop, "shop-initech")
    finally:
        server.send_signal(signal.SIGTERM)
        server.communicate(timeout=60)

    with pyesdb.open("shop-data") as db:
        assert sum(1 for _ in db.store("shop-initech").read_all()) == placed  # nothing is lost


os.environ["PYESDB_DATA_DIR"] = "shop-data"
alembic("upgrade", "head")
test_orders_are_placed_and_read()
test_if_match_guards_a_note()
test_background_work_updates_totals_and_sends_mails()
test_a_removed_tenant_gets_404_although_its_rows_remain()
test_a_request_that_waits_during_a_set_back_can_be_repeated()
test_two_workers_lose_no_order()
alembic("check")  # autogenerate would change nothing, although the checkpoints exist now
