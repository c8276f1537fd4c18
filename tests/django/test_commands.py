"""Django's own commands handle the checkpoints, and `pyesdb` runs in a Django project."""

import pytest

from tests.support.django_project import WORK, Project

pytestmark = pytest.mark.slow
in_both = pytest.mark.parametrize("project", ["sqlite", "postgres"], indirect=True)

APPEND = """
events = [NewEvent(name, {"amount": 5}) for name in ("OrderPlaced", "PaymentReceived")]
database().create_store("tenant-a").append("order-1", events)
"""
CHECK = """
worker.run_until_idle()
assert (Order.objects.get().paid, Checkpoint.objects.get().position) == (5, 2)
assert worker.behind("orders") == []
"""


@in_both
def test_flush_and_fixtures_keep_rows_and_checkpoints_together(project: Project) -> None:
    project.shell(f"""
call_command("makemigrations", check=True)
call_command("migrate")
{APPEND}{CHECK}
columns = connection.introspection.get_table_description(connection.cursor(), "pyesdb_checkpoint")
fields = Checkpoint._meta.concrete_fields
assert [(c.name, c.null_ok) for c in columns] == [(f.name, f.null) for f in fields]
before = Checkpoint.objects.values().get()
call_command("dumpdata", output="all.json")
call_command("flush", interactive=False)
assert [entry.lag for entry in worker.behind("orders")] == [2]
{CHECK}
call_command("flush", interactive=False)
call_command("loaddata", "all.json")
assert Checkpoint.objects.values().get() == before
{CHECK}""")


@in_both
def test_the_migration_adopts_a_table_and_keeps_it_when_reversed(project: Project) -> None:
    project.shell(f"""
call_command("migrate", "orders")
{APPEND}{CHECK}
call_command("migrate")
call_command("migrate", "pyesdb", "zero")
assert Checkpoint.objects.get().position == 2
for column in "losses", "handled":  # the table needs its migration
    connection.cursor().execute("ALTER TABLE pyesdb_checkpoint DROP COLUMN " + column)
call_command("migrate")
assert Checkpoint.objects.get().position == 2
{CHECK}""")


def test_manage_py_passes_its_database_and_returns_the_exit_code(project: Project) -> None:
    project.environment["PYESDB_URL"] = "pyesdb://127.0.0.1:1"  # the setting wins
    project.shell(f"""
import io, os
call_command("migrate")
{APPEND}{CHECK}
call_command("pyesdb", "store", "create", "elsewhere", "--data", "other")
call_command("pyesdb", "store", "list", "--json", stdout=(output := io.StringIO()))
assert "tenant-a" in output.getvalue() and "elsewhere" not in output.getvalue()
assert "PYESDB_URL" in os.environ and "PYESDB_DATA_DIR" not in os.environ""")
    assert "up to date" in project.manage(*WORK, "--status", "--settings", "shop.settings")
    project.edit("orders/projections.py", "version=1", "version=20")
    assert "outdated" in project.manage(*WORK, "--status", code=1)
    assert "--nonsense" in project.manage(*WORK, "--nonsense", code=2)


def test_pyesdb_work_sets_django_up_unless_the_module_does(project: Project) -> None:
    assert "Set DJANGO_SETTINGS_MODULE" in project.python("-m", *WORK, "--status", code=2)
    project.environment["DJANGO_SETTINGS_MODULE"] = "shop.settings"
    assert "no stores" in project.python("-m", *WORK, "--status")
    (project.folder / "own.py").write_text("""
import django.conf
django.conf.settings.configure(INSTALLED_APPS=["orders"], PYESDB=":memory:",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "own.db"}})
django.setup()
from orders.worker import worker""")
    assert "no stores" in project.python("-m", "pyesdb", "work", "own:worker", "--status")


def test_a_forked_process_opens_its_own_database(project: Project) -> None:
    project.shell("""
import os
store = database().create_store("a")
if not (pid := os.fork()):
    database().store("a").append("s", NewEvent("E"))
    os._exit(0)
assert (os.waitpid(pid, 0)[1], store.version("s")) == (0, 0)""")


@in_both
@pytest.mark.parametrize(
    ("register", "store"),  # a consumer must not write the rows that the projection owns
    [("orders.on('E')", "tenant-a"), ("worker.consumer('c', select.everything)", "")],
    ids=["projection", "consumer"],
)
def test_a_child_forked_in_a_handler_leaves_the_connection_to_its_parent(
    project: Project, register: str, store: str
) -> None:
    project.configure("DATABASES['default']['OPTIONS'].pop('init_command', '')  # use a journal")
    project.shell(f"""
import os, sys
from orders.projections import orders
from pyesdb import select
call_command("migrate")

@{register}
def fork(_, event):
    Order.objects.create(id="before", store={store!r}, total=1)
    if not (pid := os.fork()):
        sys.exit()
    os.waitpid(pid, 0)
    Order.objects.create(id="after", store={store!r}, total=1)

database().create_store("tenant-a").append("s", NewEvent("E"))
worker.run_until_idle(timeout=100)
assert Order.objects.count() == 2""")


@pytest.mark.parametrize("form", ["%r", "{'TARGET': %r}"], ids=["text", "dict"])
def test_djangos_error_reports_do_not_show_the_token(project: Project, form: str) -> None:
    project.configure("PYESDB = " + form % "pyesdb://dummy@127.0.0.1:1")
    project.shell("""
from django.views.debug import ExceptionReporter
from pyesdb.django.settings import read_settings
reporter = ExceptionReporter(None, None, None, None)
for report in reporter.get_traceback_text(), reporter.get_traceback_html():
    assert "***@127.0.0.1:1" in report and "dummy@" not in report
assert read_settings().target == 'pyesdb://dummy@127.0.0.1:1'""")


def test_a_command_uses_the_settings_config_or_refuses_to_run(project: Project) -> None:
    (project.folder / "own.toml").write_text('durability = "os"')
    project.configure("PYESDB = {'TARGET': PYESDB, 'OPTIONS': {'config': BASE_DIR / 'own.toml'}}")
    project.shell(f"""
from django.core.management import CommandError
from django.test import SimpleTestCase, override_settings
create = "pyesdb", "store", "create"
call_command(*create, "a")
for setting, problem, store_id, remedy in [
    (dict(TARGET="events", OPTIONS=dict(config=dict(timeout=9))), "dict", "b", "--config=own.toml"),
    (":memory:", "in memory", "c", "--data=events"),
]:
    with override_settings(PYESDB=setting):
        with SimpleTestCase().assertRaisesMessage(CommandError, problem):
            call_command(*create, store_id)
        call_command(*create, store_id, remedy)
        call_command(*{WORK}, "--status")
assert [database().get_store_config(name).durability for name in "abc"] == ["os", "os", "fsync"]""")


def test_a_command_in_a_test_cannot_reach_the_real_stores(project: Project) -> None:
    project.shell("""
from django.core.exceptions import ImproperlyConfigured
from django.test import SimpleTestCase, override_settings, utils
create = "pyesdb", "store", "create", "a"
utils.setup_test_environment()
with SimpleTestCase().assertRaisesMessage(ImproperlyConfigured, "real stores"):
    call_command(*create)
call_command(*create, "--data=named")
with override_settings(PYESDB="chosen"):
    call_command(*create)""")
    exist = [(project.folder / name).exists() for name in ("events", "named", "chosen")]
    assert exist == [False, True, True]
