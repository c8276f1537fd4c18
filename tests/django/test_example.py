"""examples/django_shop passes its own tests, and survives a deploy under load."""

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support.django_project import POSTGRES, WORK, Project
from tests.support.programs import library
from tests.support.waiting import reaches, until

pytestmark = pytest.mark.slow
TENANTS = "acme", "zenith"
VARIANTS = ["sqlite", *(pytest.param(kind, marks=pytest.mark.long) for kind in POSTGRES)]


@pytest.mark.smoke
@pytest.mark.parametrize("project", VARIANTS, indirect=True)
def test_its_tests_pass_with_both_runners(project: Project) -> None:
    library("pytest_django")
    assert "Ran 6 tests" in project.python("-W", "error", "manage.py", "test")
    pytest_options = "--disable-plugin-autoload", "-p", "django", "-W", "error"
    assert "6 passed" in project.python("-m", "pytest", *pytest_options)
    assert not (project.folder / "events").exists()


@pytest.mark.parametrize("project", ["postgres"], indirect=True)
def test_a_user_adds_a_note_in_the_middle_of_a_rebuild(project: Project) -> None:
    """With a constraint, the note would wait for its deleted order, and then fail."""
    project.shell("""
from concurrent.futures import ThreadPoolExecutor, wait
from orders.models import Note
from orders.projections import orders

call_command("migrate")
store, notes = database().create_store("tenant-a"), []
store.append("order-1", NewEvent("OrderPlaced", {"amount": 5}))
worker.run_until_idle()

def add_note(done, total):
    notes.append(ThreadPoolExecutor().submit(Note.objects.create, order_id="tenant-a/order-1"))
    blocked = "SELECT 1 FROM pg_locks WHERE NOT granted"
    while wait(notes, 0.01).not_done and not connection.cursor().execute(blocked).fetchone():
        pass

orders.rebuild(store, connection, on_progress=add_note)
assert [note.result().order.total for note in notes] == [5]""")


class Customer:
    """Places an order, pays it, reads it and adds a note, until it is stopped."""

    def __init__(self, client: Any, tenant: str) -> None:
        self._client, self._tenant, self.orders = client, tenant, 0

    def post(self, action: str, **data: object) -> Any:
        answer = self._client.post(f"/{self._tenant}/orders/{self.orders}/{action}/", data=data)
        return answer.raise_for_status().json()

    def get(self, number: int, **query: object) -> Any:
        answer = self._client.get(f"/{self._tenant}/orders/{number}/", params=query)
        return answer.raise_for_status().json()

    def run(self, stop: threading.Event) -> None:
        while not stop.is_set():
            self.post("place", amount=3)
            position = self.post("pay", amount=2, seen=0)["position"]
            assert self.get(self.orders, position=position)["paid"] == 2
            self.post("notes", text=str(self.orders))
            self.orders += 1


@pytest.mark.long
@pytest.mark.timeout(400)
@pytest.mark.parametrize("project", ["sqlite", "postgres-pool"], indirect=True)
def test_a_new_version_is_deployed_under_steady_requests(project: Project, tmp_path: Path) -> None:
    library("gunicorn")
    project.manage("migrate")
    for tenant in TENANTS:
        project.manage("pyesdb", "store", "create", f"tenant-{tenant}")
    web_log, worker_log, stop = tmp_path / "web.log", tmp_path / "worker.log", threading.Event()
    options = "--preload", "--workers=2", "--bind=127.0.0.1:0", "--no-control-socket"

    def serve_more_orders() -> None:
        goal = max(customer.orders for customer in customers) + 5
        until(lambda: any(run.done() for run in runs) or min(c.orders for c in customers) >= goal)

    with (
        project.running(web_log, "-m", "gunicorn", "shop.wsgi", *options) as server,
        project.running(worker_log, "manage.py", *WORK) as old_worker,
        library("httpx").Client(timeout=60, trust_env=False) as client,
        ThreadPoolExecutor(len(TENANTS)) as pool,
    ):
        until(lambda: "Booting worker" in web_log.read_text() or server.poll())
        until(lambda: "has started" in worker_log.read_text() or old_worker.poll())
        client.base_url = re.findall(r"http://127\.0\.0\.1:\d+", web_log.read_text())[0]
        customers = [Customer(client, tenant) for tenant in TENANTS]
        runs = [pool.submit(customer.run, stop) for customer in customers]
        try:
            serve_more_orders()
            project.edit("orders/projections.py", "version=1", "version=2")
            project.edit("orders/projections.py", "total=event", "total=100 * event")
            with project.running(worker_log, "manage.py", *WORK):
                until(lambda: reaches(worker_log.read_text().count("has started"), 2))
                serve_more_orders()
                old_worker.terminate()
                old_worker.wait()
                until(lambda: reaches([c.get(0)["total"] for c in customers], [300, 300]))
                serve_more_orders()
                stop.set()
                for run in runs:
                    run.result()
                count = sum(customer.orders for customer in customers)
                until(lambda: reaches(worker_log.read_text().count("Subject:"), count))
        finally:
            stop.set()
        for customer in customers:
            for number in range(customer.orders):
                assert customer.get(number) == {"total": 300, "paid": 2, "notes": [str(number)]}
    assert worker_log.read_text().count("Subject:") == count
    project.manage(*WORK, "--status")
