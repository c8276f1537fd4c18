"""A rebuild removes only the rows that it brings back, whatever foreign keys refer to them."""

import sqlite3
from contextlib import closing
from typing import Any

import pytest

from pyesdb.projections import RebuildRefused
from pyesdb.projections.transactions import row_counters
from tests.support.projections.fixtures import marked
from tests.support.projections.incidents import (
    DEFERRED,
    add_users_note,
    count_notes,
    create_tables,
    declare,
    project,
)
from tests.support.projections.kits import Kit

Logs = pytest.LogCaptureFixture


def on(*kinds: str) -> Any:
    params = [marked(kind, {"sqlite-connection"}) for kind in kinds]
    return pytest.mark.parametrize("kit", params, indirect=True)


DATABASES = on("sqlite-connection", "psycopg")
DRIVERS = on(
    "sqlite-connection", "psycopg", "async-psycopg-pool", "alchemy-sqlite", "alchemy-postgres",
    "async-alchemy-sqlite-session", "async-alchemy-postgres-asyncpg-session",
    "django-sqlite", "django-postgres",
)  # fmt: skip
ACTIONS = pytest.mark.parametrize("action", ["CASCADE", "SET NULL"])


def with_users_note(kit: Kit, action: str = "CASCADE", **options: Any) -> Any:
    create_tables(kit, action)
    incidents = declare(kit, "incidents", **options)
    project(kit, "Logged", incidents)
    add_users_note(kit)
    return incidents


def assert_refused(kit: Kit, incidents: Any) -> None:
    with pytest.raises(RebuildRefused, match="table notes"):
        kit.rebuild(incidents)
    assert count_notes(kit) == 1


# -- rows that no projection writes


@DRIVERS
@ACTIONS
def test_a_cascade_into_users_rows_is_refused(kit: Kit, action: str) -> None:
    incidents = with_users_note(kit, action)
    assert_refused(kit, incidents)
    kit.change("DELETE FROM notes")
    kit.rebuild(incidents)  # the cascade reaches no row now
    add_users_note(kit)
    assert_refused(kit, incidents)  # that rebuild has not listed the table


@DRIVERS
def test_a_deferred_key_keeps_users_rows(kit: Kit, caplog: Logs) -> None:
    kit.rebuild(with_users_note(kit, DEFERRED))
    assert (count_notes(kit), caplog.text) == (1, "")


@DATABASES
def test_a_cascade_is_followed_through_the_projections_child_table(kit: Kit) -> None:
    create_tables(kit)
    kit.change("CREATE UNIQUE INDEX note_id ON notes (id)")
    kit.change('CREATE TABLE "Likes" (note TEXT REFERENCES notes (id) ON DELETE CASCADE)')
    project(kit, "Logged Noted", incidents := declare(kit, "incidents", "Logged Noted"))
    kit.change("""INSERT INTO "Likes" VALUES ('i')""")
    with pytest.raises(RebuildRefused, match=r'(?i)table "?likes'):
        kit.rebuild(incidents)


@on("sqlite-connection", "alchemy-sqlite")
def test_a_cascade_is_noticed_among_many_tables(kit: Kit, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(row_counters, "OBSERVED_TABLES_MAX", 1)
    assert_refused(kit, incidents := with_users_note(kit))
    assert_refused(kit, incidents)  # with cached statements
    kit.change("DELETE FROM notes")
    assert kit.rebuild(incidents).lag == 0


def test_an_unrelated_table_may_need_the_applications_collation(lite: Kit) -> None:
    with closing(sqlite3.connect(lite.target)) as connection:
        connection.create_collation("german", lambda *_: 0)
        connection.execute("CREATE TABLE words (w TEXT COLLATE german PRIMARY KEY) WITHOUT ROWID")
    assert lite.rebuild(with_users_note(lite)).lag == 0


# -- rows of projections


@DRIVERS
def test_a_projection_may_cascade_into_its_own_table(kit: Kit, caplog: Logs) -> None:
    create_tables(kit)
    project(kit, "Logged Noted", both := declare(kit, "incidents", "Logged Noted"))
    kit.rebuild(both)
    assert (count_notes(kit), caplog.text) == (1, "")


@DATABASES
@ACTIONS
def test_a_cascade_into_another_projections_rows_is_refused(kit: Kit, action: str) -> None:
    create_tables(kit, action)
    incidents = declare(kit, "incidents")
    notes = declare(kit, "notes", "Noted")
    project(kit, "Logged Noted", incidents, notes)
    assert_refused(kit, incidents)
    assert kit.status(notes).loss is None
