"""Chromium shows a worker and its projections through every node of a cluster.

With `-s`, the test prints its times. Its screenshots stay in its temporary folder.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.serving import Cluster
from tests.support.server.chromium import PHONE, Tab, chromium, tab
from tests.support.server.http import http_client
from tests.support.waiting import until
from tests.support.worker.erased_errors import check_erased_error
from tests.support.worker.harness import Harness
from tests.support.worker.processes import WorkerProcess, to_url

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SHOWN_S = 10.0
"""The first page must show a failure within this time. Only the large variant measures that."""


def photograph(user: Tab, path: Path) -> None:
    for theme in ("dark", "light"):
        user.page.emulate_media(color_scheme=theme)
        user.page.screenshot(path=f"{path}-{theme}.png")


def create_tenants(db: pyesdb.Database, count: int) -> None:
    def create(number: int) -> None:
        store = db.create_store(f"tenant-{number:04}")
        store.append("invoice-1", NewEvent("InvoiceIssued", {"customer": "Ada"}))

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(create, range(count)))


@pytest.mark.long
@pytest.mark.parametrize("tenants", [6, pytest.param(2000, marks=pytest.mark.timed)])
def test_every_node_shows_a_failing_projection_and_a_killed_worker(
    cluster: Cluster, tmp_path: Path, tenants: int
) -> None:
    with ExitStack() as stack:
        browser, nodes = stack.enter_context(chromium()), cluster.start()
        ports = [member.port for member in cluster.members.values()]
        db = stack.enter_context(pyesdb.open(to_url(ports, SECRET), timeout=120))
        token = operations.add_token(db, "operator", stores=["*"], may=["read", "write"])
        create_tenants(db, tenants)
        variables = {"PYESDB_URL": to_url(ports[:1], token)}
        worker = WorkerProcess(
            tmp_path, "worker", "tests.support.worker.invoices:worker", variables
        )
        stack.callback(worker.kill)
        worker.start()
        api = stack.enter_context(http_client(ports[1], token))

        def has_caught_up() -> bool:
            time.sleep(tenants / 2000)
            workers = api.get("/workers").json()["workers"]
            states = ("starting", "behind", "failing")
            return [one["stores"] for one in workers] == [tenants] and not any(
                api.get("/projections", params={"state": state}).json()["projections"]
                for state in states
            )

        until(has_caught_up)
        users = [stack.enter_context(tab(browser, f"http://127.0.0.1:{port}")) for port in ports]
        for user in users:
            user.log_in(token)
            assert not user.page.locator(".attention .projection").count()

        tenant, start = f"tenant-{tenants * 2 // 3:04}", time.monotonic()
        db.store(tenant).append("invoice-2", NewEvent("InvoiceIssued", {"customer": None}))
        for user in users:  # no page is loaded again
            text = " ".join(user.see(".attention .projection").inner_text().split())
            assert f"invoices in {tenant} fails at event 2 (InvoiceIssued in invoice-2)" in text
            assert "IntegrityError: NOT NULL constraint failed: invoices.customer" in text
        shown_s = time.monotonic() - start
        print(f"All three first pages have shown the failure after {shown_s:.1f} s.")
        assert tenants < 2000 or shown_s < SHOWN_S

        user = users[1]
        photograph(user, tmp_path / "first")
        user.press("Review", ".attention .projection")
        user.see("#projections .note", "NOT NULL")
        photograph(user, tmp_path / "store")
        user.open("/workers")
        user.see(".workers tr", "1 failing")
        photograph(user, tmp_path / "workers")

        worker.kill()
        for other in users[0], users[2]:
            other.see(".attention li", "The worker billing is gone")
        user.see(".workers tr", "Gone for")
        user.see("#list .note", "IntegrityError")
        photograph(user, tmp_path / "gone")
        assert user.findings() == []
        user.page.set_viewport_size(PHONE)
        assert user.overflow() == []
        photograph(user, tmp_path / "phone")

        users[0].page.goto("about:blank")
        nodes["a"].stop()
        user.see(".banner", "connected to node a are missing")
        assert api.get("/workers").json()["silent_nodes"] == ["a"]


@pytest.mark.long
def test_no_node_shows_an_erased_address_in_an_error(cluster: Cluster, tmp_path: Path) -> None:
    cluster.start()
    ports = [member.port for member in cluster.members.values()]
    with ExitStack() as stack:
        db = stack.enter_context(pyesdb.open(to_url(ports, SECRET), timeout=120))
        token = operations.add_token(db, "operator", stores=["*"], may=["admin"])
        apis = [stack.enter_context(http_client(port, token)) for port in ports]

        def read_errors(store_id: str) -> set[str]:
            query = {"state": "failing", "store": store_id}
            answers = [api.get("/projections", params=query).json()["projections"] for api in apis]
            return {rows[0]["failure"]["error"] if rows else "" for rows in answers}

        harness = Harness(db, to_url(ports[:1], token), tmp_path, is_async=False)
        for replicas in 1, 3:
            store = db.create_store(f"t-{replicas}", replicas=replicas)
            check_erased_error(harness, store, partial(read_errors, store.id))
