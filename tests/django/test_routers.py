"""A handler must not write to another of Django's databases, or read its own tables there."""

import re
from pathlib import Path

import pytest

from tests.support.django_project import Project

pytestmark = pytest.mark.slow
PAGE = Path(__file__).parents[2] / "docs/reference/python/django.md"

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


def expect_refusal(project: Project, statements: str) -> str:
    """Run these statements after `PROJECT_PAYMENTS`, and return the output with their error.

    The table is declared by its name, because a model's router is checked before any batch.
    """
    program = f"""
from pyesdb.projections import HandlerFailed
try:
    {statements}
except HandlerFailed as error:
    print(error)
assert [each.execute_wrappers for each in connections.all()] == [[], []]
"""
    by_name = PROJECT_PAYMENTS.replace("owns(Order,", "owns(Order._meta.db_table,")
    return project.shell(by_name + program)


def add_router(project: Project, source: str) -> None:
    (project.folder / "shop/routers.py").write_text(source)
    project.configure("DATABASES['other'] = dict(DATABASES['default'])")
    project.configure("DATABASE_ROUTERS = ['shop.routers.ReplicaRouter']")


@pytest.mark.parametrize(
    "run",
    [
        pytest.param("run_worker()", id="new-connection"),
        pytest.param("Order.objects.count(); payments.catch_up(store, connection)", id="connected"),
    ],
)
def test_a_handler_that_reads_its_table_in_a_replica_is_refused(project: Project, run: str) -> None:
    add_router(project, ALWAYS_READS_THE_REPLICA)
    assert "must not read its table" in expect_refusal(project, run)


OTHER_DATABASE = "DATABASES['other'] = DATABASES['default'] | {'NAME': BASE_DIR / 'other'}"
USE_RATES = """
connections["other"].cursor().execute("CREATE TABLE rates (updated)")
connections["other"].close()
rates = Projection("rates")
rates.on("Paid")(lambda tx, event: connections["other"].cursor().execute({statement!r}) and None)
print("position", rates.catch_up(store, connection).position)
""".strip().replace("\n", "; ")


def test_a_write_to_another_database_is_refused(project: Project) -> None:
    """The statement that first connects is the only one."""
    project.configure(OTHER_DATABASE)
    output = expect_refusal(project, USE_RATES.format(statement="INSERT INTO rates VALUES (1)"))
    assert "must not write to the Django database 'other'" in output


def test_a_handler_may_read_reference_data_in_another_database(project: Project) -> None:
    project.configure(OTHER_DATABASE)
    program = USE_RATES.format(statement="SELECT updated FROM rates")
    assert "position 11" in project.shell(PROJECT_PAYMENTS + program)


@pytest.mark.parametrize("project", ["sqlite", "postgres"], indirect=True)
def test_the_manuals_router_gives_right_totals(project: Project) -> None:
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
    project.shell(PROJECT_PAYMENTS + program)
