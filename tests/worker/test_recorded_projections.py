"""A projection that is stopped, failing or out of sight holds a scavenge back by its record."""

from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import projection_holds, projection_records, scavenging
from pyesdb.projections import HandlerFailed, Projection
from pyesdb.server.access.rights import Identity
from pyesdb.worker import Worker
from pyesdb.worker.projections import recording
from tests.support.cli.fixtures import run_here
from tests.support.server.tools import serving
from tests.support.summaries import close_stores, is_quiet
from tests.support.worker.harness import Harness, result_of


@pytest.fixture(autouse=True)
def no_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(projection_holds, "WAIT_S", 0.0)


def hide_event(store: pyesdb.Store, event_type: str = "E") -> None:
    store.append("s", NewEvent(event_type))
    store.delete_stream("s")


def scavenge(store: pyesdb.Store) -> tuple[int, tuple[str, ...]]:
    result = store.scavenge()
    return result.events, result.held_by_projections


def create_worker(rig: Harness, **options: Any) -> Any:
    worker = rig.worker(**options)
    worker.projection(rig.projection(), into=rig.into)
    return worker


def list_records(db: pyesdb.Database) -> projection_records.Records:
    return projection_records.read_records(node_of(db))[0]


@pytest.mark.smoke
@pytest.mark.parametrize("call", ["run", "run_until_idle"])
def test_a_stopped_projection_holds_only_the_events_that_it_has_not_read(
    rig: Harness, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    monkeypatch.setattr(projection_holds, "WAIT_S", 3600.0)  # a stopped worker causes no wait
    worker, store = create_worker(rig), rig.db.create_store("t-1")
    hide_event(store)
    if call == "run":
        with rig.running(worker):
            rig.until(lambda: rig.count("t-1"))
    else:
        result_of(worker.run_until_idle())
    hide_event(store)
    hide_event(new := rig.db.create_store("t-2"))
    hide_event(unselected := rig.db.create_store("other"))
    assert scavenge(store) == (1, ("counts",))
    assert scavenge(new) == (0, ("counts",))
    assert scavenge(unselected) == (1, ())
    assert "pyesdb work --remove-projection" in new.scavenge().warnings[0]
    result_of(create_worker(rig).run_until_idle())
    assert (rig.count("t-1"), rig.count("t-2")) == (2, 1)
    assert scavenge(store) == scavenge(new) == (1, ())


def test_a_failing_projection_holds_only_the_store_in_which_it_fails(local: Harness) -> None:
    worker, projection = local.worker(), local.projection()
    projection.on("Broken")(lambda *_: 1 / 0)
    worker.projection(projection, into=local.into)
    hide_event(healthy := local.db.create_store("t-1"))
    hide_event(broken := local.db.create_store("t-2"), "Broken")
    with local.running(worker):
        local.until(lambda: worker.status().failures and list_records(local.db))
        local.until(lambda: healthy.scavenge().erased)
        records = node_of(local.db).feeds.workers.describe
        local.until(lambda: any(s.has_problem for s in records(None).workers[0].stores))
        assert scavenge(broken) == (0, ("counts",))
    with pytest.raises(HandlerFailed):
        worker.run_until_idle()
    assert scavenge(broken) == (0, ("counts",))


@pytest.mark.slow
def test_a_worker_in_another_process_of_a_directory_releases_its_events(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(projection_holds, "list_holds", lambda *_: [])
    monkeypatch.setattr(projection_holds, "WAIT_S", 3600.0)
    store = local.db.create_store("t-1")
    with local.running(create_worker(local)):
        local.until(lambda: list_records(local.db))
        for count in 1, 2:
            hide_event(store)
            assert (scavenge(store), local.count("t-1")) == ((1, ()), count)


def test_no_projection_holds_the_erasure_of_named_streams(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(projection_holds, "list_holds", lambda *_: [("running", 0)])
    create_worker(local).run_until_idle()
    hide_event(local.db.create_store("t-1"))
    node = node_of(local.db)
    result = scavenging.scavenge(
        node, node.runtime("t-1"), 60, None, lambda: None, rewrite=True, streams=("s",)
    )
    assert (result.events, result.erased) == (1, True)


@pytest.mark.smoke
def test_a_removed_projection_holds_nothing(rig: Harness) -> None:
    worker, store = create_worker(rig), rig.db.create_store("t-1")
    with rig.running(worker):
        rig.until(lambda: list_records(rig.local_db) and worker.status().ready)
        with pytest.raises(pyesdb.ConflictError, match="declares projection 'counts'"):
            result_of(rig.worker().remove_projection("counts"))
    hide_event(store)
    with pytest.raises(pyesdb.RequestError, match="still has projection 'counts'"):
        result_of(worker.remove_projection("counts"))
    for name, prefix in ("count", "t-"), ("counts", "other"):
        with pytest.raises(pyesdb.NotFound, match="Nothing was removed"):
            result_of(rig.worker(prefix=prefix).remove_projection(name))
    assert scavenge(store) == (0, ("counts",))
    result_of(rig.worker().remove_projection("counts"))
    assert scavenge(store) == (1, ())


def test_a_removal_releases_the_stores_of_an_earlier_prefix(local: Harness) -> None:
    create_worker(local).run_until_idle()
    worker = create_worker(local, prefix="t-eu")
    worker.run_until_idle()
    hide_event(served := local.db.create_store("t-eu1"))
    hide_event(released := local.db.create_store("t-us1"))
    assert scavenge(released) == (0, ("counts",))
    worker.remove_projection("counts")
    assert (scavenge(served), scavenge(released)) == ((0, ("counts",)), (1, ()))


def test_the_command_removes_a_projection(local: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    create_worker(local).run_until_idle()
    hide_event(store := local.db.create_store("t-1"))
    monkeypatch.setattr("pyesdb.cli.commands.work._import_worker", lambda _: local.worker())
    command = "work", "app:worker", "--remove-projection", "counts"
    assert scavenge(store) == (0, ("counts",))
    assert (run_here(*command, "--yes").code, scavenge(store)) == (0, (1, ()))
    assert run_here(*command, "--yes").code != 0


@pytest.mark.slow
@pytest.mark.parametrize("rights", [{"read"}, {"read", "write"}])
def test_a_token_holds_and_releases_only_the_stores_that_it_may_write_to(
    local: Harness, rights: Any
) -> None:
    create_worker(local, tags=["eu"]).run_until_idle()
    identity = Identity("tenant", ("t-1",), frozenset(rights))
    stores = [local.db.create_store("t-1"), local.db.create_store("t-2")]
    with serving(local.db, authenticate=lambda _: identity) as server:
        worker = Worker(server.url(), prefix="t-")
        worker.projection(local.projection(), into=local.into)
        worker.run_until_idle()
        for store in stores:
            hide_event(store)
        assert [store.scavenge().erased for store in stores] == ["write" not in rights, True]
        with suppress(pyesdb.NotFound):
            Worker(server.url(), prefix="t-").remove_projection("counts")
    assert [record.tags for record in list_records(local.db)] == [{"eu"}]


def test_a_record_adds_no_event_and_drops_purged_stores(data_dir: Path, tmp_path: Path) -> None:
    with pyesdb.open(data_dir, durability="os") as db:
        worker = create_worker(Harness(db, data_dir, tmp_path, is_async=False))
        for store_id in "t-1", "t-2":
            hide_event(db.create_store(store_id))
        events = list(db.audit())
        worker.run_until_idle()
        recorded = projection_records.read_records(node_of(db))
        worker.run_until_idle()
        assert projection_records.read_records(node_of(db)) == recorded
        assert len(list(db.audit())) == len(events)
        db.remove_store("t-2", purge=True)
        worker.run_until_idle()
    with pyesdb.open(data_dir, durability="os") as db:
        [record] = list_records(db)
        assert record.checkpoints == {db.store("t-1").info().incarnation: 1}
        assert pyesdb.operations.verify_catalog(db).ok


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [text for text in caplog.messages if "cannot record its projections" in text]


@pytest.mark.parametrize("error", [pyesdb.NewerFormat, pyesdb.Unavailable, pyesdb.DiskFull])
def test_a_worker_reports_a_refused_record_until_it_succeeds(
    local: Harness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, error: Any
) -> None:
    refuse = Mock(side_effect=error("Not now."))
    monkeypatch.setattr(recording, "RETRY_S", 0.01)
    worker = create_worker(local)
    with monkeypatch.context() as patch:
        patch.setattr(projection_records, "_change_records", refuse)
        with local.running(worker):
            local.until(lambda: refuse.call_count > 2)
            assert worker.status().recording_error == f"{error.__name__}: Not now."
            assert "pyesdb_worker_unrecorded 1.0" in worker.metrics()
            patch.undo()
            local.until(lambda: worker.status().recording_error is None)
            assert len(list_records(local.db)) == 1
            assert "pyesdb_worker_unrecorded 0.0" in worker.metrics()
    [warning] = list_warnings(caplog)
    assert warning.endswith("Not now.")


def test_an_outage_after_the_first_record_is_not_reported(
    local: Harness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    refuse = Mock(side_effect=pyesdb.Unavailable("Not now."))
    monkeypatch.setattr(recording, "RETRY_S", 0.01)
    monkeypatch.setattr(projection_records, "DIRECTORY_S", 0.01)
    with local.running(worker := create_worker(local)):
        local.until(lambda: list_records(local.db))
        monkeypatch.setattr(projection_records, "_change_records", refuse)
        hide_event(local.db.create_store("t-1"))
        local.until(lambda: refuse.call_count > 1)
        assert worker.status().recording_error is None
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("reader", ["handle", "token"])
def test_a_worker_that_may_only_read_runs_and_says_that_it_is_not_recorded(
    local: Harness, caplog: pytest.LogCaptureFixture, reader: str
) -> None:
    local.db.create_store("t-1").append("s", NewEvent("E"))
    identity = Identity("reader", ("t-*",), frozenset({"read"}))
    with ExitStack() as stack:
        if reader == "token":
            target = stack.enter_context(serving(local.db, authenticate=lambda _: identity)).url()
        else:
            target = stack.enter_context(pyesdb.open(local.target, read_only=True))
        worker = Worker(target, prefix="t-")
        worker.projection(local.projection(), into=local.into)
        with local.running(worker):
            local.until(lambda: local.count("t-1") and worker.status().recording_error)
            assert worker.status().recording_error.startswith("AccessDenied")
            assert worker.status().ready
    assert (len(list_warnings(caplog)), list_records(local.db)) == (1, [])


def test_a_replaced_projection_holds_nothing(local: Harness) -> None:
    store = local.db.create_store("t-1")
    for projection in Projection("old"), Projection("new", replaces="old"):
        projection.setup(lambda tx: tx.execute("CREATE TABLE IF NOT EXISTS seen (store)"))
        projection.owns("seen", store="store")
        projection.on("E")(lambda tx, e: tx.execute("INSERT INTO seen VALUES (?)", [e.store]))
        hide_event(store)
        worker = local.worker()
        worker.projection(projection, into=local.into)
        worker.run_until_idle()
    assert scavenge(store) == (2, ())


def test_a_stopped_projection_holds_only_the_types_that_it_selects(rig: Harness) -> None:
    """As with `run_until_idle` from cron, or in a test that erases a customer between two runs."""
    worker, store = create_worker(rig), rig.db.create_store("t-1")
    result_of(worker.run_until_idle())
    store.append("stays", NewEvent("E"))
    hide_event(store, "Registered")
    result = store.scavenge(rewrite=True)
    assert (result.events, result.held_by_projections, result.erased) == (1, (), True)
    hide_event(store)
    assert scavenge(store) == (0, ("counts",))
    result_of(worker.run_until_idle())
    assert (rig.count("t-1"), result_of(worker.behind("counts"))) == (2, [])


def test_each_projection_holds_its_own_types_from_its_own_checkpoint(local: Harness) -> None:
    store = local.db.create_store("t-1")

    def run(name: str, selector: pyesdb.Selector) -> None:
        worker, projection = local.worker(), Projection(name, select=selector)
        projection.on()(lambda *_: None)
        worker.projection(projection, into=local.into)
        worker.run_until_idle()

    def hide_one_of_each_type() -> None:
        for event_type in "A", "B", "C":
            stream = f"s{store.stats().position}"
            store.append(stream, NewEvent(event_type))
            store.delete_stream(stream)

    run("a", select.event_type("A"))
    hide_one_of_each_type()
    run("b", select.event_type("B") & select.stream("other"))
    hide_one_of_each_type()
    run("any type", select.stream("other"))
    hide_one_of_each_type()
    assert scavenge(store) == (3, ("a", "any type", "b"))
    assert [event.position for event in store.read_all(hidden=True)] == [1, 4, 5, 7, 8, 9]
    assert store.subscriptions() == []


def test_a_projection_without_handlers_does_not_stop_the_worker(local: Harness) -> None:
    worker = create_worker(local)
    worker.projection(Projection("unfinished"), into=local.folder / "other.db")
    with local.running(worker):
        local.until(lambda: len(list_records(local.db)) == 2)


def test_a_store_without_new_events_is_not_held_after_a_restart(rig: Harness) -> None:
    """The last hidden event is not selected, and the second worker finds nothing to do."""
    store = rig.db.create_store("t-1")
    hide_event(store)
    hide_event(store, "Other")
    for _ in range(2):
        with rig.running(worker := create_worker(rig)):
            rig.until(lambda worker=worker: rig.count("t-1") and is_quiet(worker))
        close_stores(rig.local_db)
    assert scavenge(store) == (2, ())


@pytest.mark.parametrize("has_server", [False, True])
def test_a_projection_holds_events_in_a_database_that_was_restarted(
    data_dir: Path, tmp_path: Path, has_server: bool
) -> None:
    """The record is the first write to the catalog after the restart."""
    with pyesdb.open(data_dir, durability="os") as db:
        db.create_store("t-1")
    with pyesdb.open(data_dir, durability="os") as db, ExitStack() as stack:
        target = db
        if has_server:
            target = stack.enter_context(serving(db, authenticate=lambda _: Identity("app"))).url()
        create_worker(Harness(db, target, tmp_path, is_async=False)).run_until_idle()
        hide_event(db.store("t-1"))
        assert scavenge(db.store("t-1")) == (0, ("counts",))
