"""A rebuild removes only the rows that it brings back, or says that it has removed others."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from functools import cache
from typing import Any

import pytest
from sqlalchemy import ForeignKey, Text, orm, select

import pyesdb
from pyesdb.projections import RebuildRefused
from pyesdb.projections.drivers.target import read_model
from pyesdb.projections.read_models.statement_trace import StatementTrace
from pyesdb.projections.read_models.written_tables import WrittenTables
from pyesdb.projections.rebuilds import row_counters
from pyesdb.projections.transactions.batch import Batch
from pyesdb.projections.transactions.handlers import HandlerRunner
from pyesdb.runtime.concurrency.blocking import finish
from pyesdb.worker import Worker
from tests.support.projections.fixtures import marked
from tests.support.projections.incidents import (
    CLEAR_INCIDENTS,
    CLEAR_NOTES,
    DEFERRED,
    add_users_note,
    count_notes,
    create_tables,
    declare,
    project,
)
from tests.support.projections.kits import Kit

Logs = pytest.LogCaptureFixture
CREATE_INCIDENTS = "CREATE TABLE incidents (id TEXT PRIMARY KEY, store TEXT)"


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
    with pytest.raises(RebuildRefused, match=r"table notes .*DO_NOTHING.*allow_cascade"):
        kit.rebuild(incidents)
    assert count_notes(kit) == 1


# -- rows that no projection writes


@DRIVERS
@ACTIONS
def test_a_cascade_into_users_rows_needs_the_option(kit: Kit, action: str) -> None:
    incidents = with_users_note(kit, action)
    assert_refused(kit, incidents)
    kit.rebuild(incidents, allow_cascade=True)
    assert count_notes(kit) == 0
    kit.rebuild(incidents)  # the cascade reaches no row now
    add_users_note(kit)
    assert_refused(kit, incidents)  # those rebuilds have not listed the table


@DRIVERS
def test_a_deferred_key_keeps_users_rows(kit: Kit, caplog: Logs) -> None:
    kit.rebuild(with_users_note(kit, DEFERRED))
    assert (count_notes(kit), caplog.text) == (1, "")


@DRIVERS
def test_reset_may_name_any_table(kit: Kit, caplog: Logs) -> None:
    kit.rebuild(with_users_note(kit, reset=f"{CLEAR_INCIDENTS};{CLEAR_NOTES}"))
    assert (count_notes(kit), caplog.text) == (0, "")


@DRIVERS
@ACTIONS
def test_a_handlers_cascade_does_not_make_a_table_its_own(kit: Kit, action: str) -> None:
    incidents = with_users_note(kit, action, types="Logged Removed")
    project(kit, "Logged Removed", incidents, stream="other")
    assert_refused(kit, incidents)


@on("psycopg-connection")
def test_an_earlier_insert_of_the_connection_is_not_the_handlers(kit: Kit) -> None:
    incidents, written = with_users_note(kit), WrittenTables("incidents")
    model = read_model(kit.target, is_async=False)
    finish(model.open(reading=False))
    with kit.target.transaction():  # one transaction, so that no statistics are flushed meanwhile
        kit.target.execute("INSERT INTO notes VALUES ('by a request', NULL, 's')")
        handlers = HandlerRunner(declare(kit, "incidents", "Removed"), model)
        project(kit, "Removed", stream="other")
        finish(Batch(handlers, written).handle(kit.store.read_all().to_list()))
        finish(written.record(model))
    assert_refused(kit, incidents)


@DATABASES
def test_a_cascade_is_followed_through_the_projections_child_table(kit: Kit) -> None:
    create_tables(kit)
    kit.change("CREATE UNIQUE INDEX note_id ON notes (id)")
    kit.change('CREATE TABLE "Likes" (note TEXT REFERENCES notes (id) ON DELETE CASCADE)')
    project(kit, "Logged Noted", incidents := declare(kit, "incidents", "Logged Noted"))
    kit.change("""INSERT INTO "Likes" VALUES ('i')""")
    with pytest.raises(RebuildRefused, match=r'(?i)table "?likes'):
        kit.rebuild(incidents)


@on("psycopg")
def test_truncate_may_cascade_only_into_empty_tables(kit: Kit) -> None:
    incidents = with_users_note(kit, "RESTRICT", reset="TRUNCATE incidents CASCADE")
    assert_refused(kit, incidents)
    kit.change("DELETE FROM notes")
    assert kit.rebuild(incidents).lag == 0


@on("psycopg", "async-alchemy-postgres-asyncpg-session", "django-postgres")
@pytest.mark.parametrize("parent", ["seeded", "empty"])
def test_truncate_cascades_whatever_rows_the_parent_has(kit: Kit, parent: str) -> None:
    seed = "; INSERT INTO incidents VALUES ('unknown', :store)" * (parent == "seeded")
    incidents = with_users_note(kit, "SET NULL", reset="TRUNCATE incidents CASCADE" + seed)
    if parent == "empty":
        kit.change("DELETE FROM incidents")
    with pytest.raises(RebuildRefused, match="table notes"):
        kit.rebuild(incidents)
    assert kit.rows("SELECT id FROM notes") == [("by a user",)]


@on("psycopg-connection")
def test_truncate_cascades_into_rows_that_the_role_cannot_see(kit: Kit) -> None:
    incidents = with_users_note(kit, reset="TRUNCATE incidents CASCADE")
    kit.change("ALTER TABLE notes ENABLE ROW LEVEL SECURITY")
    kit.change(f"GRANT ALL ON ALL TABLES IN SCHEMA {kit.schema} TO pg_write_all_data")
    kit.target.execute("SET ROLE pg_write_all_data")
    kit.target.commit()
    assert_refused(kit, incidents)
    kit.change("TRUNCATE notes")
    assert kit.rebuild(incidents).lag == 0


def create_partitions(kit: Kit, table: str, columns: str) -> None:
    kit.change(f"CREATE TABLE {table} ({columns}) PARTITION BY LIST (id)")
    for key in "ij":
        kit.change(f"CREATE TABLE {table}_{key} PARTITION OF {table} FOR VALUES IN ('{key}')")


@on("psycopg")
def test_truncating_one_partition_cascades(kit: Kit) -> None:
    create_partitions(kit, "incidents", "id TEXT PRIMARY KEY, store TEXT")
    kit.change("CREATE TABLE notes (id TEXT, incident_id TEXT REFERENCES incidents, store TEXT)")
    incidents = declare(kit, "incidents", reset="TRUNCATE incidents_i CASCADE")
    project(kit, "Logged", incidents)
    project(kit, "Logged", incidents, store=kit.db.create_store("other"), stream="j")
    assert kit.rebuild(incidents).lag == 0
    add_users_note(kit)
    assert_refused(kit, incidents)


@on("psycopg")
@pytest.mark.parametrize(
    ("reset", "other_loss"),
    [("TRUNCATE notes_i", None), ("DROP TABLE notes_i", None), ("TRUNCATE notes", "table")],
)
def test_another_projections_partition_is_a_loss_for_this_store(
    kit: Kit, reset: str, other_loss: str | None
) -> None:
    kit.change("CREATE TABLE incidents (id TEXT, store TEXT)")
    create_partitions(kit, "notes", "id TEXT, incident_id TEXT, store TEXT")
    incidents = declare(kit, "incidents", reset=f"{CLEAR_INCIDENTS};{reset}")
    notes, other = declare(kit, "notes", "Noted"), kit.db.create_store("other")
    project(kit, "Logged Noted", incidents, notes)
    project(kit, "Noted", notes, store=other, stream="j")
    kit.rebuild(incidents)
    assert (kit.status(notes).loss, notes.status(other, kit.target).loss) == ("table", other_loss)


@on("sqlite-connection")
def test_replacing_a_row_cascades_in_sqlite(kit: Kit) -> None:
    reset = "INSERT OR REPLACE INTO incidents VALUES ('unknown', :store)"
    create_tables(kit)
    kit.rebuild(incidents := declare(kit, "incidents", reset=reset))
    kit.change("INSERT INTO notes VALUES ('by a user', 'unknown', 's')")
    assert_refused(kit, incidents)


@on("sqlite-connection")
def test_dropping_a_table_cascades_in_sqlite(kit: Kit) -> None:
    reset = f"DROP TABLE incidents; {CREATE_INCIDENTS}"
    assert_refused(kit, with_users_note(kit, reset=reset))


@on("psycopg")
def test_a_function_may_have_named_the_table(kit: Kit, caplog: Logs) -> None:
    incidents = with_users_note(kit, reset="CALL clear()")
    kit.change("CREATE PROCEDURE clear() LANGUAGE sql AS 'DELETE FROM incidents'")
    kit.rebuild(incidents)
    assert "table notes, probably through a foreign key" in caplog.text


@DATABASES
def test_an_incomplete_marker_gives_a_warning(kit: Kit, caplog: Logs) -> None:
    incidents = with_users_note(kit)
    kit.catch_up(declare(kit, "without events", "Noted"))
    assert_refused(kit, incidents)
    kit.change("DROP VIEW pyesdb_tables")
    kit.rebuild(incidents)
    assert "table notes, probably through a foreign key" in caplog.text


@on("sqlite-connection", "alchemy-sqlite")
@pytest.mark.parametrize(
    "reset", [CLEAR_INCIDENTS, f"DROP TABLE incidents; {CREATE_INCIDENTS}"], ids=["delete", "drop"]
)
def test_a_cascade_is_noticed_among_many_tables(
    kit: Kit, monkeypatch: pytest.MonkeyPatch, reset: str
) -> None:
    monkeypatch.setattr(row_counters, "OBSERVED_TABLES_MAX", 1)
    assert_refused(kit, incidents := with_users_note(kit, reset=reset))
    assert_refused(kit, incidents)  # with cached statements
    kit.change("DELETE FROM notes")
    assert kit.rebuild(incidents).lag == 0


def test_among_many_tables_only_those_of_reset_get_triggers(
    lite: Kit, monkeypatch: pytest.MonkeyPatch
) -> None:
    def clear(tx: sqlite3.Connection) -> None:
        tx.execute("DELETE FROM incidents")
        observed.update(
            tx.execute("SELECT tbl_name FROM sqlite_temp_master WHERE type = 'trigger'")
        )

    monkeypatch.setattr(row_counters, "OBSERVED_TABLES_MAX", 1)
    incidents, observed = with_users_note(lite), set[tuple[str]]()
    lite.change("CREATE TABLE other_store AS SELECT 1 AS id")
    lite.change("DELETE FROM notes")
    incidents.reset(clear)
    lite.rebuild(incidents)
    assert observed == {("incidents",)}


def test_an_unrelated_table_may_need_the_applications_collation(lite: Kit) -> None:
    with closing(sqlite3.connect(lite.target)) as connection:
        connection.create_collation("german", lambda *_: 0)
        connection.execute("CREATE TABLE words (w TEXT COLLATE german PRIMARY KEY) WITHOUT ROWID")
    assert lite.rebuild(with_users_note(lite)).lag == 0


@DATABASES
def test_forget_may_cascade(kit: Kit) -> None:
    assert with_users_note(kit).forget("s", kit.target)
    assert count_notes(kit) == 0


@on("alchemy-sqlite")
def test_a_worker_passes_the_option_on(kit: Kit) -> None:
    worker: Any = Worker(kit.db, prefix="s")
    worker.projection(with_users_note(kit), into=kit.target)
    with pytest.raises(RebuildRefused):
        worker.rebuild("incidents")
    with pytest.raises(pyesdb.RequestError, match="allow_cascade must be True or False"):
        worker.rebuild("incidents", allow_cascade="no")
    worker.rebuild("incidents", allow_cascade=True)
    assert count_notes(kit) == 0


# -- rows of projections


@DRIVERS
def test_a_projection_may_cascade_into_its_own_table(kit: Kit, caplog: Logs) -> None:
    create_tables(kit)
    project(kit, "Logged Noted", both := declare(kit, "incidents", "Logged Noted"))
    kit.rebuild(both)
    assert (count_notes(kit), caplog.text) == (1, "")
    kit.rebuild(declare(kit, "incidents"))  # it has written that table earlier
    assert count_notes(kit) == 0


@DATABASES
def test_a_projection_may_clear_a_key_that_it_sets_again(kit: Kit) -> None:
    incidents = with_users_note(kit, "SET NULL", types="Logged Linked")
    project(kit, "Linked", incidents)
    kit.rebuild(incidents)
    assert count_notes(kit) == 1


@DRIVERS
@ACTIONS
def test_another_projection_gets_a_loss_for_this_store(kit: Kit, action: str) -> None:
    create_tables(kit, action)
    incidents, notes = declare(kit, "incidents"), declare(kit, "notes", "Noted", CLEAR_NOTES)
    other = kit.call(kit.db.create_store, "other")
    project(kit, "Logged Noted", incidents, notes)
    project(kit, "Logged Noted", incidents, notes, store=other, stream="j")
    assert kit.rebuild(incidents).loss is None
    assert kit.status(notes).loss == "table"
    assert kit.call(notes.status, other, kit.target).loss is None
    assert (kit.rebuild(notes).loss, kit.status(incidents).loss) == (None, None)
    assert count_notes(kit) == 2


@DATABASES
def test_the_lost_rows_may_have_come_from_another_store(kit: Kit) -> None:
    create_tables(kit)
    incidents, notes = declare(kit, "incidents"), declare(kit, "notes", "Noted", CLEAR_NOTES)
    project(kit, "Logged", incidents, notes)
    project(kit, "Noted", notes, store=(other := kit.db.create_store("other")))
    kit.rebuild(incidents)
    assert notes.status(other, kit.target).loss == "table"


@DATABASES
def test_a_shared_table_gives_a_warning(kit: Kit, caplog: Logs) -> None:
    create_tables(kit)
    incidents, links = declare(kit, "incidents", "Logged Noted"), declare(kit, "links", "Linked")
    project(kit, "Logged Noted Linked", incidents, links)
    kit.rebuild(incidents)
    assert "table notes, which these projections also write: links" in caplog.text
    assert kit.status(links).loss is None


@on("psycopg")
def test_the_other_projection_cannot_begin_a_batch_that_would_deadlock(kit: Kit) -> None:
    create_tables(kit)
    incidents, free = declare(kit, "incidents"), list[Any]()
    project(kit, "Logged Noted", incidents, declare(kit, "notes", "Noted"), kit.projection())
    query = "SELECT name FROM pyesdb_checkpoint FOR UPDATE SKIP LOCKED"
    kit.rebuild(incidents, on_progress=lambda *_: free.extend(kit.rows(query)))
    assert free == [("totals",)]


# -- cascades in an ORM


@cache
def django_models() -> tuple[Any, Any]:
    from django.db import models

    class Incident(models.Model):
        id, store = models.TextField(primary_key=True), models.TextField()

        class Meta:
            app_label, db_table = "projections", "incidents"

    class Note(models.Model):
        id, store = models.TextField(primary_key=True), models.TextField()
        incident = models.ForeignKey(Incident, models.CASCADE, null=True, related_name="+")

        class Meta:
            app_label, db_table = "projections", "notes"

    return Incident, Note


@pytest.fixture
def installed_models(kit: Kit) -> Iterator[tuple[Any, Any]]:
    from django.test import override_settings

    with override_settings(INSTALLED_APPS=["tests.support.projections"]):
        yield django_models()


@on("django-sqlite", "django-postgres")
@pytest.mark.parametrize("action", ["CASCADE", "SET_NULL", "DO_NOTHING"])
def test_djangos_declared_cascade_decides(kit: Kit, installed_models: Any, action: str) -> None:
    from django.db import models

    incidents, (incident, note) = with_users_note(kit, DEFERRED), installed_models
    note.incident.field.remote_field.on_delete = getattr(models, action)
    cleared = [incident]
    incidents.reset(
        lambda tx, id_: [m.objects.using(tx.alias).filter(store=id_).delete() for m in cleared]
    )
    if action == "DO_NOTHING":
        assert (kit.rebuild(incidents).lag, count_notes(kit)) == (0, 1)
    else:
        assert_refused(kit, incidents)
    cleared.insert(0, note)
    assert (kit.rebuild(incidents).lag, count_notes(kit)) == (0, 0)


@on("alchemy-sqlite-session", "alchemy-postgres-session", "async-alchemy-postgres-session")
@pytest.mark.parametrize("options", [{"cascade": "all"}, {}, {"passive_deletes": "all"}], ids=str)
def test_sqlalchemys_declared_cascade_decides(kit: Kit, options: dict[str, Any]) -> None:
    class Base(orm.DeclarativeBase):
        id = orm.mapped_column(Text, primary_key=True)

    class Note(Base):
        __tablename__ = "notes"
        incident_id = orm.mapped_column(ForeignKey("incidents.id"))

    class Incident(Base):
        __tablename__ = "incidents"
        notes = orm.relationship(Note, **options)

    def clear(session: Any) -> None:
        for incident in session.scalars(select(Incident)).all():
            session.delete(incident)

    incidents = with_users_note(kit, DEFERRED)
    incidents.reset((lambda tx: tx.run_sync(clear)) if kit.is_async else clear)
    if "passive_deletes" in options:
        assert (kit.rebuild(incidents).lag, count_notes(kit)) == (0, 1)
    else:
        assert_refused(kit, incidents)


@pytest.mark.parametrize(
    ("statement", "tables"),
    [
        ('delete from only t_1."My ""Notes""" where id in (select id from b)', {'my "notes"'}),
        ("TRUNCATE TABLE a, ONLY s.b,c CASCADE", {"a", "b", "c"}),
        ("-- DELETE FROM a\nUPDATE /* all */ OR IGNORE [b] SET x = '--'; DROP TABLE c", {"b", "c"}),
    ],
)
def test_a_trace_has_the_targets_of_a_statement(statement: str, tables: set[str]) -> None:
    trace = StatementTrace()
    trace.add(statement)
    assert trace.named == tables
