"""An operator lets a store's projection pass an event that its handler cannot process."""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import event as alchemy_event

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import AsyncProjection, HandlerFailed, Projection
from pyesdb.projections.one_store import skipping
from pyesdb.projections.transactions import handlers
from tests.support.projections.kits import TABLE, UPSERT, Kit
from tests.support.projections.owning import DATABASES, LIBRARIES, check, create, declare, on, work

BAD = 13
SECRET = "ada@example.com"


def reject(number: int) -> str:
    if number == BAD:
        raise ValueError(SECRET)
    return "SELECT 1"


def accept(_number: int) -> str:
    return "SELECT 1"


def fill_sqlite() -> str:
    with closing(sqlite3.connect(":memory:")) as full:
        full.execute("PRAGMA max_page_count = 1")
        full.execute("CREATE TABLE t (x)")
    raise AssertionError("The disk is not full.")


def declare_totals(
    kit: Kit, then: Callable[[int], str] = reject, *, in_batches: bool = False, **options: Any
) -> Any:
    """Count each event, and then run the statement that `then` returns for its number."""

    def to_values(event: Any) -> dict[str, Any]:
        return {"stream": event.stream, "store": event.store, "n": event.json()["n"]}

    def count(tx: Any, events: Any) -> None:
        for event in events if in_batches else [events]:
            kit.run_sql(tx, UPSERT, **to_values(event))
            kit.run_sql(tx, then(event.json()["n"]))

    async def count_async(tx: Any, events: Any) -> None:
        for event in events if in_batches else [events]:
            await kit.run_sql(tx, UPSERT, **to_values(event))
            await kit.run_sql(tx, then(event.json()["n"]))

    name = options.pop("name", "totals")
    totals: Any = (AsyncProjection if kit.is_async else Projection)(name, **options)
    totals.setup(kit.hook(TABLE))
    totals.owns("totals", store="store")
    (totals.on_batch if in_batches else totals.on)("Counted")(count_async if kit.waits else count)
    return totals


def skip(kit: Kit, projection: Any) -> Any:
    return kit.call(projection.skip, kit.store, kit.target)


def fail_and_skip(kit: Kit, projection: Any) -> Any:
    with pytest.raises(HandlerFailed, match=r"skip the event with skip\(\)"):
        kit.catch_up(projection)
    return skip(kit, projection)


def pass_bad_event(kit: Kit, **options: Any) -> Any:
    kit.append("a", 1, BAD, 2)
    totals = declare_totals(kit, **options)
    fail_and_skip(kit, totals)
    assert kit.catch_up(totals).skipped == (2,)
    assert kit.totals() == {"a": (3, 2)}
    return totals


def test_an_event_stays_skipped_until_a_corrected_handler_rebuilds_the_rows(kit: Kit) -> None:
    totals = pass_bad_event(kit)
    status = kit.status(totals)
    assert (status.skipped, status.error, status.loss, status.lag) == ((2,), None, None, 0)
    kit.call(totals.wait_for, kit.store, kit.target, 3, timeout=0)
    for atomic in True, False:
        assert kit.rebuild(totals, atomic=atomic).skipped == (2,)
        assert kit.totals() == {"a": (3, 2)}
    corrected = declare_totals(kit, accept)
    assert check(kit, totals).ok
    assert check(kit, corrected).ok
    kit.rebuild(corrected)
    assert (kit.totals(), kit.status(corrected).skipped) == ({"a": (16, 3)}, ())


@LIBRARIES
@pytest.mark.parametrize("in_batches", [False, True], ids=["single", "batch"])
def test_a_failed_statement_is_skipped(kit: Kit, in_batches: bool) -> None:
    def violate_key(number: int) -> str:
        return "INSERT INTO totals (stream) VALUES ('a')" if number == BAD else "SELECT 1"

    totals = pass_bad_event(kit, then=violate_key, in_batches=in_batches)
    assert (kit.rebuild(totals).skipped, kit.totals()) == ((2,), {"a": (3, 2)})


@DATABASES
def test_the_checkpoint_keeps_no_payload_or_error(kit: Kit) -> None:
    kit.call(kit.store.append, "a", NewEvent("Counted", {"n": BAD, "mail": SECRET}))
    [event] = kit.store.read_all().to_list()
    skipped = fail_and_skip(kit, totals := declare_totals(kit))
    assert (skipped.position, skipped.id) == (1, event.id)
    assert SECRET in skipped.error
    assert kit.status(totals).error is None
    for _ in "before", "after":
        row = repr(kit.rows("SELECT * FROM pyesdb_checkpoint"))
        assert event.id.hex in row
        assert SECRET not in row
        assert "ValueError" not in row
        kit.catch_up(totals)


def test_a_store_without_a_failed_event_is_refused(lite: Kit) -> None:
    totals = declare_totals(lite)
    with pytest.raises(pyesdb.ConflictError, match="has no failed event"):
        skip(lite, totals)
    assert not lite.file.exists()
    lite.append("a", BAD, BAD)
    fail_and_skip(lite, totals)
    with pytest.raises(pyesdb.ConflictError, match="already skips event 1"):
        skip(lite, totals)  # a repeated command must not skip the next event unseen
    assert fail_and_skip(lite, totals).position == 2
    assert lite.catch_up(totals).skipped == (1, 2)


def test_a_store_has_a_limit_of_skipped_events(lite: Kit, monkeypatch: pytest.MonkeyPatch) -> None:
    assert skipping.SKIPS_MAX == 1000
    monkeypatch.setattr(skipping, "SKIPS_MAX", 1)
    totals = pass_bad_event(lite)
    lite.append("a", BAD)
    with pytest.raises(pyesdb.ConflictError, match="limit of 1 skipped"):
        fail_and_skip(lite, totals)
    assert lite.status(totals).skipped == (2,)


def test_an_event_that_succeeds_after_all_is_not_skipped(lite: Kit) -> None:
    lite.append("a", 1, BAD)
    fail_and_skip(lite, declare_totals(lite))
    lite.catch_up(corrected := declare_totals(lite, accept))
    assert (lite.totals(), lite.status(corrected).skipped) == ({"a": (14, 2)}, ())
    assert check(lite, corrected).ok


@DATABASES
def test_a_corrected_handler_passes_its_trial(kit: Kit) -> None:
    pass_bad_event(kit)
    corrected = declare_totals(kit, accept)
    corrected.trial.code = "v2-corrected"
    kit.append("a", 4)
    status = kit.catch_up(corrected)
    assert (status.error, status.skipped, kit.totals()) == (None, (2,), {"a": (7, 3)})


@on("sqlite", "psycopg", "alchemy-postgres", "django-postgres", "async-psycopg")
def test_an_outage_skips_nothing(kit: Kit) -> None:
    def fill_disk(number: int) -> str:
        if number != BAD:
            return "SELECT 1"
        if kit.schema:
            return "DO $$ BEGIN RAISE disk_full; END $$"
        return fill_sqlite()

    kit.append("a", 1, BAD)
    during_outage = declare_totals(kit, fill_disk)
    with pytest.raises(pyesdb.ConflictError, match=r"has no failed event.*full"):
        fail_and_skip(kit, during_outage)
    fail_and_skip(kit, declare_totals(kit))
    for call in kit.catch_up, kit.rebuild:
        with pytest.raises(HandlerFailed, match="full"):
            call(during_outage)
    assert (kit.totals(), kit.checkpoint()) == ({}, [0])


@on("psycopg")
def test_a_lost_connection_skips_nothing(kit: Kit) -> None:
    import psycopg

    kit.append("a", BAD)
    fail_and_skip(kit, declare_totals(kit))
    disconnecting = declare_totals(kit, lambda _: "SELECT pg_terminate_backend(pg_backend_pid())")
    with pytest.raises(psycopg.OperationalError):
        kit.catch_up(disconnecting)
    assert kit.checkpoint() == [0]


def test_a_handler_that_ends_the_transaction_cannot_be_skipped(lite: Kit) -> None:
    lite.append("a", BAD)
    totals = declare_totals(lite, lambda _: "INSERT OR ROLLBACK INTO totals (stream) VALUES ('a')")
    fail_and_skip(lite, totals)
    with pytest.raises(pyesdb.ConflictError, match="ends the transaction"):
        fail_and_skip(lite, totals)
    assert (lite.totals(), lite.checkpoint()) == ({}, [0])


@DATABASES
def test_other_batches_cost_nothing_more(kit: Kit, monkeypatch: pytest.MonkeyPatch) -> None:
    totals = pass_bad_event(kit)
    monkeypatch.delattr(handlers.HandlerRunner, "_try_calls")  # it makes the savepoints
    before = kit.rows("SELECT losses FROM pyesdb_checkpoint")
    kit.append("a", 4, 5)
    kit.catch_up(totals)
    assert kit.rows("SELECT losses FROM pyesdb_checkpoint") == before
    monkeypatch.delattr(handlers, "find_recorded")
    other = kit.db.create_store("s2")
    other.append("b", NewEvent("Counted", {"n": 1}))
    assert totals.catch_up(other, kit.target).position == 1


# -- rebuilds


@LIBRARIES
@pytest.mark.parametrize("options", [{"version": 1}, {"name": "sums", "replaces": "totals"}])
def test_an_event_stays_skipped_in_an_automatic_rebuild(kit: Kit, options: dict[str, Any]) -> None:
    pass_bad_event(kit)
    assert kit.catch_up(declare_totals(kit, **options)).skipped == (2,)
    assert kit.totals() == {"a": (3, 2)}


@DATABASES
@pytest.mark.parametrize("has_hook", [False, True])
def test_an_event_that_fails_only_in_an_automatic_rebuild(kit: Kit, has_hook: bool) -> None:
    kit.append("a", 1, BAD, 2)
    kit.catch_up(declare_totals(kit, accept))
    strict = declare_totals(kit, version=1)
    if has_hook:
        strict.reset(lambda _tx, _store_id: None)
    assert fail_and_skip(kit, strict).position == 2
    assert (kit.catch_up(strict).skipped, kit.totals()) == ((2,), {"a": (3, 2)})


@LIBRARIES
def test_an_event_that_fails_only_in_an_operators_rebuild(kit: Kit) -> None:
    kit.append("a", 1, BAD, 2)
    kit.catch_up(declare_totals(kit, accept))
    strict = declare_totals(kit)
    with pytest.raises(HandlerFailed):
        kit.rebuild(strict)
    assert kit.status(strict).error is None
    kit.append("a", 4)
    kit.catch_up(strict)
    assert skip(kit, strict).position == 2
    edited = declare_totals(kit)
    edited.trial.code = "v2-edited"
    assert kit.catch_up(edited).error is None  # although the rows still have the event
    assert (kit.rebuild(strict).skipped, kit.totals()) == ((2,), {"a": (7, 3)})
    with pytest.raises(pyesdb.ConflictError, match="already skips event 2"):
        skip(kit, strict)


@pytest.mark.parametrize("since", ["another skip", "an outage", "an edit", "a version"])
def test_the_failure_of_an_earlier_rebuild_is_not_skipped(lite: Kit, since: str) -> None:
    lite.append("a", BAD)
    lite.catch_up(declare_totals(lite, accept))
    with pytest.raises(HandlerFailed):
        lite.rebuild(totals := declare_totals(lite))
    if since == "another skip":
        lite.append("a", BAD)
        assert fail_and_skip(lite, totals).position == 2
    elif since == "an outage":
        lite.append("a", BAD)
        with pytest.raises(HandlerFailed, match="full"):
            lite.catch_up(declare_totals(lite, lambda _: fill_sqlite()))
    elif since == "an edit":
        totals = declare_totals(lite, accept)
        totals.trial.code = "v2-corrected"
    else:
        totals = declare_totals(lite, version=1)
    problem = "already skips event 2" if since == "another skip" else "has no failed event"
    with pytest.raises(pyesdb.ConflictError, match=problem):
        skip(lite, totals)


@on("sqlite", "psycopg", "async-sqlite")
def test_an_event_stays_skipped_through_a_set_back_that_keeps_it(kit: Kit) -> None:
    def set_back(name: str) -> list[Any]:
        kit.store = kit.call(kit.db.restore_backup, kit.folder / name, replace=True)
        return work(kit, totals)

    kit.append("b", 7)
    kit.call(kit.db.backup_store, "s", kit.folder / "before")
    kit.append("a", BAD, 2)
    fail_and_skip(kit, totals := declare_totals(kit))
    kit.call(kit.db.backup_store, "s", kit.folder / "after")
    kit.append("a", 4)
    kit.catch_up(totals)
    assert (set_back("after"), kit.status(totals).skipped) == ([], (2,))
    assert kit.totals() == {"a": (2, 1), "b": (7, 1)}
    assert (set_back("before"), kit.status(totals).skipped) == ([], ())


def test_another_event_at_the_recorded_position_is_not_skipped(lite: Kit) -> None:
    lite.append("a", 1)
    lite.db.backup_store("s", lite.folder / "backup")
    lite.append("a", BAD)
    fail_and_skip(lite, totals := declare_totals(lite))
    lite.catch_up(totals)
    lite.store = lite.db.restore_backup(lite.folder / "backup", replace=True)
    lite.append("b", BAD)
    with pytest.raises(HandlerFailed):
        lite.rebuild(totals)


# -- deferred keys


def declare_invoices(kit: Kit) -> Any:
    """Each event adds an invoice. Only the second one has a customer, who does not exist."""
    insert = "INSERT INTO invoices VALUES (:n, :shop, CASE :id WHEN 's/2' THEN 'ada' END)"
    invoices = declare(kit, insert, name="invoices")
    invoices.owns("invoices", store="shop")
    return invoices


def create_invoices(kit: Kit) -> None:
    key = "REFERENCES customers DEFERRABLE INITIALLY DEFERRED"
    create(
        kit,
        "CREATE TABLE customers (id TEXT PRIMARY KEY)",
        f"CREATE TABLE invoices (n INTEGER, shop TEXT, customer TEXT {key})",
    )
    if kit.kind == "alchemy-sqlite":
        alchemy_event.listen(kit.target, "connect", lambda c, _: c.execute("PRAGMA foreign_keys=1"))
    kit.append("a", 1, 2, 3, type="Placed")


def list_invoices(kit: Kit) -> list[int]:
    return [number for (number,) in kit.rows("SELECT n FROM invoices ORDER BY n")]


@LIBRARIES
def test_an_event_that_fails_only_at_the_commit(kit: Kit) -> None:
    create_invoices(kit)
    invoices = declare_invoices(kit)
    assert fail_and_skip(kit, invoices).position == 2
    assert (kit.catch_up(invoices).skipped, list_invoices(kit)) == ((2,), [1, 3])
    for atomic in True, False:
        assert (kit.rebuild(invoices, atomic=atomic).skipped, list_invoices(kit)) == ((2,), [1, 3])
    assert check(kit, invoices).ok
    kit.change("INSERT INTO customers VALUES ('ada')")
    assert (kit.rebuild(invoices).skipped, list_invoices(kit)) == ((), [1, 2, 3])


@DATABASES
def test_a_failed_commit_does_not_keep_a_corrected_event_skipped(kit: Kit) -> None:
    create_invoices(kit)
    invoices = declare_invoices(kit)
    invoices.on("Paid")(lambda _tx, _event: reject(BAD))
    kit.append("a", 4, type="Paid")
    assert [fail_and_skip(kit, invoices).position for _ in range(2)] == [4, 2]
    corrected = declare_invoices(kit)
    corrected.on("Paid")(lambda _tx, _event: None)
    assert kit.rebuild(corrected).skipped == (2,)


@DATABASES
def test_a_skipped_event_that_now_fails_at_the_commit_stays_skipped(kit: Kit) -> None:
    create_invoices(kit)
    kit.change(
        "CREATE UNIQUE INDEX one ON invoices ((CASE WHEN customer IS NULL THEN n ELSE 1 END))"
    )
    invoices = declare_invoices(kit)
    fail_and_skip(kit, invoices)
    kit.catch_up(invoices)
    kit.change("DROP INDEX one")
    assert (kit.rebuild(invoices).skipped, list_invoices(kit)) == ((2,), [1, 3])


@on("alchemy-sqlite", "psycopg", "django-postgres")
def test_a_worker_passes_a_failed_commit_beside_other_stores(kit: Kit) -> None:
    create_invoices(kit)
    kit.db.create_store("s2").append("a", NewEvent("Placed"))
    invoices = declare_invoices(kit)
    with pytest.raises(HandlerFailed):
        work(kit, invoices)
    skip(kit, invoices)
    assert (work(kit, invoices), kit.status(invoices).skipped) == ([], (2,))
    assert list_invoices(kit) == [1, 1, 3]
