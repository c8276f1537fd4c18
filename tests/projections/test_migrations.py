"""Alembic leaves PyESDB's objects alone, and creates them for a role that may not."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy

import pyesdb
from pyesdb.projections import CheckpointsLost, migration_sql
from tests.support.docs.examples import ROOT
from tests.support.programs import library
from tests.support.projections.fixtures import kit_of
from tests.support.projections.kits import TABLE, Kit

pytestmark = pytest.mark.slow


@pytest.fixture
def kit(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Kit]:
    made = kit_of(getattr(request, "param", "psycopg"), tmp_path, request)
    yield made
    made.close()


@contextmanager
def migration(kit: Kit, role: str = "postgres", **options: Any) -> Iterator[Any]:
    """Yield Alembic's context for a transaction of the read model."""
    url = kit.url.replace("://postgres", f"+psycopg://{role}") or f"sqlite:///{kit.file}"
    with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).begin() as connection:
        yield library("alembic.migration").MigrationContext.configure(connection, opts=options)


@pytest.mark.parametrize("kit", ["sqlite", "psycopg"], indirect=True)
def test_the_manuals_filter_keeps_autogenerate_from_dropping_anything(kit: Kit) -> None:
    page = (ROOT / "docs/howto/projections.md").read_text("utf-8")
    include_name = eval(re.findall(r"include_name=(.*)\)", page)[0])
    compare, metadata = library("alembic.autogenerate").compare_metadata, sqlalchemy.MetaData()
    kit.append("a", 1)
    kit.catch_up(kit.projection())
    with migration(kit) as context:
        sqlalchemy.Table("totals", metadata, autoload_with=context.connection)
        changes = [(kind, table.name) for kind, table in compare(context, metadata)]
        index = [("remove_index", "pyesdb_checkpoint_release")] if kit.schema else []
        assert changes == [*index, ("remove_table", "pyesdb_checkpoint")]
    with migration(kit, include_name=include_name) as context:
        assert compare(context, metadata) == []


@pytest.mark.parametrize(
    "kit", ["psycopg", "async-alchemy-postgres-asyncpg-session", "django-postgres"], indirect=True
)
def test_a_role_that_may_not_create_tables_gets_them_from_a_migration(kit: Kit) -> None:
    """The role that migrates is no superuser, and no member of the application's role."""
    owner, role = f"{kit.schema}_owner", f"{kit.schema}-App"
    kit.change(
        f'CREATE ROLE {owner} LOGIN; CREATE ROLE "{role}" LOGIN; {TABLE}; '
        f'ALTER SCHEMA {kit.schema} OWNER TO {owner}; GRANT ALL ON totals TO "{role}"; '
        f'GRANT USAGE ON SCHEMA {kit.schema} TO "{role}"'
    )

    def migrate() -> None:
        with migration(kit, owner) as context:
            for statement in migration_sql(role):
                library("alembic.operations").Operations(context).execute(statement)

    admin_url, kit.url = kit.url, kit.url.replace("postgres@", f"{role}@")
    kit.target, kit.url = kit.new_target(), admin_url
    projection = kit.projection()
    projection.setup(kit.hook("SELECT 1"))
    kit.append("a", 1)
    with pytest.raises(pyesdb.RequestError, match=r"may not create.*migration_sql"):
        kit.catch_up(projection)
    for _ in range(2):
        migrate()
        kit.append("a", 1)
        assert kit.catch_up(projection).lag == 0
    assert kit.totals() == {"a": (3, 3)}

    kit.change("DROP TABLE pyesdb_checkpoint")
    migrate()
    with pytest.raises(CheckpointsLost):
        kit.catch_up(projection)
    assert kit.rebuild(projection).loss is None
    assert kit.totals() == {"a": (3, 3)}
    assert kit.call(projection.forget, "s", kit.target)
    may_call = "has_function_privilege('public', 'pyesdb_write_tables(text)', 'EXECUTE')"
    assert kit.rows(f"SELECT {may_call}") == [(False,)]


@pytest.mark.parametrize("role", ["", None, "a\0b", 7])
def test_a_role_must_be_a_name(role: Any) -> None:
    with pytest.raises(pyesdb.RequestError, match="name of a PostgreSQL role"):
        migration_sql(role)


def test_a_roles_name_is_quoted() -> None:
    assert migration_sql('a"; --')[-1].endswith(' TO "a""; --"')
