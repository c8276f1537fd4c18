"""`manage.py pyesdb work --check` compares Django's models with their events."""

import json

import pytest

from tests.support.django_project import WORK, Project

pytestmark = pytest.mark.slow

WORKER = """
from django.db import connection, transaction

from orders.models import Order
from pyesdb.django import database
from pyesdb.projections import Projection
from pyesdb.worker import Worker

totals = Projection("totals")
totals.owns(Order, store="store")

@totals.on("OrderPlaced")
def placed(tx, event):
    Order.objects.create(id=f"{event.store}/{event.stream}", store=event.store, total=30)
    transaction.on_commit(lambda: print("committed"))

worker = Worker(database, prefix="tenant-")
worker.projection(totals, into=connection)
"""
PROJECT_AND_EDIT = """
from django.db import transaction

call_command("migrate")
for store_id in "tenant-a", "tenant-b":
    database().create_store(store_id).append("order-1", NewEvent("OrderPlaced"))
worker.run_until_idle()
Order.objects.filter(store="tenant-b").update(total=130)
assert [result.ok for result in worker.check("totals")] == [True, False]
with connection.cursor() as cursor, transaction.atomic():
    cursor.execute("SELECT 1")  # a later commit of this connection runs no callback of the check
"""


@pytest.mark.parametrize("project", ["sqlite", "postgres"], indirect=True)
def test_the_command_shows_an_edited_row_and_runs_no_callback(project: Project) -> None:
    (project.folder / "orders/worker.py").write_text(WORKER)
    assert project.shell(PROJECT_AND_EDIT).count("committed") == 2
    check = *WORK, "--check", "totals"
    assert "committed" not in project.manage(*check, "--store", "tenant-a")
    assert "has 130, should have 30" in project.manage(*check, "--all", code=1)
    output = project.manage(*check, "--store", "tenant-b", "--json", code=1)
    [example] = json.loads(output.splitlines()[0])["examples"]
    assert (example["stored"]["total"], example["replayed"]["total"]) == (130, 30)
