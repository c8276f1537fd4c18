"""After `migrate`, a PostgreSQL role that may only change rows has the marker's protection."""

from uuid import uuid4

import pytest

from tests.support.django_project import Project

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("project", ["postgres"], indirect=True)]

HELPERS = """
import pytest
from django.db import ProgrammingError

def run(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchall()

def read_marker():
    return run("SELECT obj_description('pyesdb_tables'::regclass, 'pg_class')")[0][0]

def project_an_order():
    database().create_store("tenant-a").append("order-1", NewEvent("OrderPlaced", {"amount": 5}))
    worker.run_until_idle()

def connect_as(**settings):
    connection.close()
    connection.settings_dict.update(settings)

run(f"CREATE ROLE {ROLE} LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
GRANT = f"GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {ROLE}"
"""


def run_with_a_role(project: Project, program: str) -> None:
    project.shell(f"ROLE = 'role_{uuid4().hex}'{HELPERS}{program}")


@pytest.mark.parametrize("login", ["USER=ROLE", "OPTIONS={'assume_role': ROLE}"])
def test_a_role_with_rights_on_rows_writes_the_marker(project: Project, login: str) -> None:
    program = f"""
run("ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC")
call_command("migrate")
run(GRANT)
connect_as({login})
project_an_order()
assert "orders_order" in read_marker()
"""
    run_with_a_role(project, program)


@pytest.mark.parametrize("login", ["USER=ROLE", "OPTIONS={'assume_role': ROLE}"])
def test_a_role_that_only_reads_cannot_change_the_marker(project: Project, login: str) -> None:
    program = f"""
call_command("migrate")
project_an_order()
run(f"GRANT SELECT ON ALL TABLES IN SCHEMA public TO {{ROLE}}")
connect_as({login})
run("CREATE TEMPORARY TABLE pyesdb_checkpoint (name text)")
with pytest.raises(ProgrammingError, match="Only a role that may update pyesdb_checkpoint"):
    run("SELECT pyesdb_write_tables('[]')")
assert "orders_order" in read_marker()
"""
    run_with_a_role(project, program)


def test_an_existing_marker_keeps_its_list_and_gets_the_function(project: Project) -> None:
    program = """
call_command("migrate", "orders")
project_an_order()
listing = read_marker()
for target in "0002", "zero", "0002":
    call_command("migrate", "pyesdb", target)
    assert read_marker() == listing
run(GRANT)
connect_as(USER=ROLE)
run("SELECT pyesdb_write_tables('it''s text')")
assert read_marker() == "it's text"
"""
    run_with_a_role(project, program)


def test_the_function_of_migration_sql_keeps_its_grants(project: Project) -> None:
    program = """
from pyesdb.projections import migration_sql

for statement in migration_sql("postgres"):
    run(statement)
call_command("migrate")
may_call = f"SELECT has_function_privilege('{ROLE}', 'pyesdb_write_tables(text)', 'EXECUTE')"
assert run(may_call) == [(False,)]
"""
    run_with_a_role(project, program)


def test_a_role_that_may_create_nothing_still_migrates(project: Project) -> None:
    program = """
call_command("migrate", "orders")
call_command("migrate", "pyesdb", "0001")
run(GRANT)
connect_as(USER=ROLE)
call_command("migrate")
project_an_order()
assert (Order.objects.count(), run("SELECT to_regclass('pyesdb_tables')")) == (1, [(None,)])
"""
    run_with_a_role(project, program)
