"""Checks examples/shops/with_django.py, imported as `shop`."""

import asyncio
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from uuid import uuid4

import httpx
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.test import AsyncClient, Client
from waiting import wait_until

from pyesdb import NewEvent, select
from shop import Command, Totals, database, tenant_store, totals

application = get_wsgi_application()  # gunicorn loads this module, and then forks


def test_orders_are_placed_and_read():
    client = Client()

    def post(address, data, **headers):
        return client.post(address, data, content_type="application/json", headers=headers)

    key = str(uuid4())
    first = post("/acme/orders/1/", {"total": 30}, idempotency_key=key)
    again = post("/acme/orders/1/", {"total": 30}, idempotency_key=key)
    assert (first.status_code, again.status_code) == (201, 201)
    assert first.json() == again.json()
    assert post("/acme/orders/1/", {"total": 31}, idempotency_key=key).status_code == 422
    assert post("/acme/orders/1/", {"total": 30}).status_code == 409  # another order

    seen = client.get("/acme/orders/1/").json()["version"]
    hers = post("/acme/orders/1/notes/", {"text": "gift", "seen": seen})
    his = post("/acme/orders/1/notes/", {"text": "red", "seen": seen})
    assert (hers.status_code, his.status_code) == (201, 409)
    assert his.json()["code"] == "wrong_expected_version"

    history = client.get("/acme/orders/1/").json()["events"]
    assert [event["type"] for event in history] == ["OrderPlaced", "NoteTaken"]
    assert client.get("/acme/orders/2/").status_code == 404
    assert client.get("/nobody/orders/1/").status_code == 404


async def test_an_async_view_reads_the_version():

    assert (await AsyncClient().get("/acme/orders/1/version/")).json() == {"version": 1}


def mails():
    return Path("mails").glob("*.log")


def test_two_workers_lose_no_order():

    other = database().create_store("tenant-aaa")  # the first one that `deliver` meets
    other.append("order-1", NewEvent("OrderPlaced", {}))  # its projection fails, its mail is sent
    deliver = subprocess.Popen([sys.executable, __file__, "deliver"])
    server = subprocess.Popen(
        [
            sys.executable,
            "-m",
            "gunicorn",
            "check_django:application",
            "--preload",
            "--workers",
            "2",
            "--bind",
            "127.0.0.1:0",
        ],
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        log = ""
        while log.count("Booting worker") < 2:
            line = server.stderr.readline()
            assert line, log
            log += line
        shop = re.search(r"http://127\.0\.0\.1:\d+", log)[0] + "/acme"

        def place(number):
            answer = httpx.post(f"{shop}/orders/{number}/", json={"total": 1}, timeout=30)
            return answer.status_code, answer.json().get("worker")

        numbers = [
            100 + n // 2 for n in range(100)
        ]  # each of 50 orders twice: one request gets 409
        with ThreadPoolExecutor(4) as pool:
            answers = list(pool.map(place, numbers))
        while len({worker for status, worker in answers if status == 201}) < 2:
            answers.append(place(100 + len(answers)))  # until both workers have stored some
        placed = 1 + sum(
            status == 201 for status, _ in answers
        )  # and the one of test_orders_are_placed_and_read
        assert placed == 1 + len(answers) - 50

        wait_until(Totals.objects.filter(tenant="tenant-acme", orders=placed).exists)
        wait_until(
            lambda: sum(file.read_text().count("Subject:") for file in mails()) >= placed + 1
        )
    finally:
        for process in (server, deliver):
            process.terminate()
            process.communicate(timeout=60)
    placements = tenant_store("acme").read_all(select=select.event_type("OrderPlaced"))
    assert sum(1 for _ in placements) == placed  # nothing is lost
    result = totals.check(tenant_store("acme"), connection)
    assert (result.ok, result.events) == (True, placed), result.describe()


if __name__ == "__main__":
    if sys.argv[1:] == ["deliver"]:  # manage.py deliver
        call_command(Command())
    else:
        with connection.schema_editor() as editor:  # manage.py migrate
            editor.create_model(Totals)
        test_orders_are_placed_and_read()
        asyncio.run(test_an_async_view_reads_the_version())
        test_two_workers_lose_no_order()
