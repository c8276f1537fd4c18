"""A handler that uses another of Django's databases gets one warning, and correct routers none."""

import re
from pathlib import Path

import pytest

from tests.support.django_project import Project

pytestmark = pytest.mark.slow
PAGE = Path(__file__).parents[2] / "docs/howto/django.md"
WARNING = "into the Django database 'default' has used the database 'other'"

ALWAYS_READS_THE_REPLICA = """
class ReplicaRouter:
    def db_for_read(self, model, **hints):
        return "other"

    def db_for_write(self, model, **hints):
        return "default"
"""
PROJECT_PAYMENTS = """
import logging
from django.db import connections, transaction
from pyesdb.projections import Projection
from pyesdb.worker import Worker

logging.basicConfig()
call_command("migrate")
payments = Projection("payments")
payments.owns(Order, store="store")
store = database().create_store("tenant-a")
store.append("order", [NewEvent("Placed"), *(NewEvent("Paid") for _ in range(10))])

@payments.on("Placed")
def placed(tx, event):
    Order.objects.create(id="order", store=event.store, total=100)

@payments.on("Paid")
def paid(tx, event):
    order = Order.objects.get()
    order.paid += 10
    order.save()
    transaction.on_commit(Order.objects.using("other").count)

def run_worker():
    worker = Worker(database, prefix="tenant-")
    worker.projection(payments, into=connection)
    worker.run_until_idle()
"""


def add_router(project: Project, source: str) -> None:
    (project.folder / "shop/routers.py").write_text(source)
    project.configure("DATABASES['other'] = dict(DATABASES['default'])")
    project.configure("DATABASE_ROUTERS = ['shop.routers.ReplicaRouter']")


@pytest.mark.parametrize(
    "run",
    [
        pytest.param("run_worker()", id="new-connection"),
        pytest.param("Order.objects.get(); payments.catch_up(store, connection)", id="connected"),
    ],
)
def test_a_handler_that_reads_a_replica_gets_one_warning(project: Project, run: str) -> None:
    add_router(project, ALWAYS_READS_THE_REPLICA)
    output = project.shell(f"{PROJECT_PAYMENTS}\n{run}")
    assert output.count(WARNING) == 1


def test_one_write_to_another_database_gets_the_warning(project: Project) -> None:
    """The statement that first connects is the only one."""
    project.configure("DATABASES['other'] = DATABASES['default'] | {'NAME': BASE_DIR / 'other'}")
    program = """
once = Projection("once")
once.setup(lambda tx: connections["other"].cursor().execute("CREATE TABLE t (x)") and None)
once.on("Paid")(lambda tx, event: None)
once.catch_up(store, connection)
assert [each.execute_wrappers for each in connections.all()] == [[], []]
"""
    assert project.shell(PROJECT_PAYMENTS + program).count(WARNING) == 1


@pytest.mark.parametrize("project", ["sqlite", "postgres"], indirect=True)
def test_the_manuals_router_gives_right_totals_without_a_warning(project: Project) -> None:
    """Callbacks that run beside the handlers may use any database."""
    page = PAGE.read_text("utf-8")
    [router] = re.findall(r"```python\n([^`]*class ReplicaRouter[^`]*)```", page)
    add_router(project, router.replace('"replica"', '"other"'))
    program = """
run_worker()
assert (Order.objects.all().db, Order.objects.get().paid) == ("other", 100)
payments.rebuild(store, connection, on_progress=lambda *_: Order.objects.using("other").count())
assert Order.objects.get().paid == 100
"""
    assert "has used the database" not in project.shell(PROJECT_PAYMENTS + program)
