"""In a Django project, a purged tenant's rows go with the worker, and with `work --forget`."""

import pytest

from tests.support.django_project import Project

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("project", ["sqlite", "postgres"], indirect=True)
def test_the_worker_and_the_command_delete_the_rows(project: Project) -> None:
    project.shell("""
import io, threading, time
call_command("migrate")
db = database()
for name in "purged", "trashed", "stays":
    db.create_store(f"tenant-{name}").append(name, NewEvent("OrderPlaced", {"amount": 5}))
worker.run_until_idle(timeout=100)
thread = threading.Thread(target=worker.run, daemon=True)
thread.start()
db.remove_store("tenant-trashed")
db.remove_store("tenant-purged", purge=True)
deadline = time.monotonic() + 100
while Order.objects.filter(store="tenant-purged").exists():
    assert time.monotonic() < deadline
    time.sleep(0.05)
worker.stop()
thread.join()

work = "pyesdb", "work", "orders.worker:worker"
call_command(*work, "--status", stderr=(notes := io.StringIO()))
assert "(in the trash): tenant-trashed" in notes.getvalue()
db.erase_from_trash("tenant-trashed", keep_backups=True)
call_command(*work, "--forget", "orders", "--yes")
for model in Order, Checkpoint:
    assert list(model.objects.values_list("store", flat=True)) == ["tenant-stays"]
""")


@pytest.mark.parametrize("project", ["sqlite"], indirect=True)
def test_wait_for_waits_for_the_rebuild_after_a_set_back(project: Project) -> None:
    project.shell("""
import pyesdb, threading
from orders.projections import orders
call_command("migrate")
db = database()
db.create_store("tenant-a").append("kept", NewEvent("OrderPlaced", {"amount": 5}))
db.backup_store("tenant-a", "early.backup")
db.store("tenant-a").append("undone", NewEvent("OrderPlaced", {"amount": 5}))
worker.run_until_idle(timeout=100)
store = db.restore_backup("early.backup", replace=True)
try:
    orders.wait_for(store, connection, 1, timeout=0)
except pyesdb.DeadlineExceeded as error:
    assert "was set back" in str(error)
else:
    raise AssertionError("The rows are of the replaced store.")
thread = threading.Thread(target=worker.run, daemon=True)
thread.start()
orders.wait_for(store, connection, 1, timeout=100)
assert Order.objects.count() == 1
worker.stop()
thread.join()
""")
