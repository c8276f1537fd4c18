"""API "Stores": a frozen store is read-only in every process, until it is thawed."""

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import Append, StoreStatus
from pyesdb.engine.node import reconcile
from tests.support.contract.other import other
from tests.support.contract.store_life import core, life
from tests.support.contract.tools import everything, new_events, one

WRITES: dict[str, Callable[[Any], Any]] = {
    "append": lambda s: s.append("s", one()),
    "append to a new stream": lambda s: s.append("new", one(tags=["new"])),
    "append of nothing": lambda s: s.append("s", []),
    "append with expected": lambda s: s.append("s", one(), expected=0),
    "append_many": lambda s: s.append_many([Append("s", [one()]), Append("t", [one()])]),
    "delete_stream": lambda s: s.delete_stream("s"),
    "tombstone_stream": lambda s: s.tombstone_stream("s"),
    "truncate_stream": lambda s: s.truncate_stream("s", before_version=2),
    "set_stream_metadata": lambda s: s.set_stream_metadata("s", max_count=1),
    "record_snapshot": lambda s: s.record_snapshot("A", "s", 1, {}),
    "delete_snapshot": lambda s: s.delete_snapshot("A", "s", 0),
    "scavenge": lambda s: s.scavenge(),
}
READS: dict[str, Callable[[Any], Any]] = {
    "read": lambda s: len(s.read("s").to_list()),
    "read_all": lambda s: len(s.read_all(select=pyesdb.select.event_type("Happened")).to_list()),
    "linearizable": lambda s: len(s.read_all(consistency="linearizable").to_list()),
    "version": lambda s: s.version("s"),
    "streams": lambda s: list(s.streams()),
    "stream_info": lambda s: s.stream_info("s").version,
    "list_snapshots": lambda s: len(s.list_snapshots()),
    "read_snapshot": lambda s: s.read_snapshot("A", "s").version,
    "load": lambda s: len(list(s.load("s", source="A").events)),
    "stats": lambda s: s.stats().events,
    "verify": lambda s: s.verify().problems,
    "info": lambda s: s.info().store_id,
}


@pytest.fixture
def filled(db: Any) -> Any:
    store = db.create_store("a")
    store.append("s", new_events(3))
    store.record_snapshot("A", "s", 0, {"n": 1})
    return store


def test_every_write_is_refused_and_stores_nothing(db: Any, filled: Any) -> None:
    before = everything(filled), list(filled.streams()), filled.stream_info("s")
    db.freeze_store("a")
    for name, write in WRITES.items():
        with pytest.raises(pyesdb.StoreFrozen, match="thaw_store") as caught:
            write(filled)
        assert caught.value.code == "store_frozen", name
    assert (everything(filled), list(filled.streams()), filled.stream_info("s")) == before
    assert filled.read_all(select=pyesdb.select.tags("new")).to_list() == []
    db.thaw_store("a")
    assert (everything(filled), list(filled.streams()), filled.stream_info("s")) == before
    for name, write in WRITES.items():
        if name not in ("delete_stream", "tombstone_stream", "append with expected"):
            write(filled)


def test_a_refused_call_can_be_repeated_with_its_command_id(db: Any, filled: Any) -> None:
    event, command = one(), uuid4()
    db.freeze_store("a")
    with pytest.raises(pyesdb.StoreFrozen):
        filled.append("s", event, command_id=command)
    assert filled.outcome(command) == "not applied"
    db.thaw_store("a")
    assert filled.append("s", event, command_id=command).version == 3
    assert filled.append("s", event, command_id=command).duplicate


def test_reads_of_a_frozen_store_return_the_same_results_as_before(db: Any, filled: Any) -> None:
    before = {name: read(filled) for name, read in READS.items()}
    db.freeze_store("a")
    assert {name: read(filled) for name, read in READS.items()} == before
    fresh = db.store("a")
    assert {name: read(fresh) for name, read in READS.items()} == before


def test_a_frozen_store_returns_the_first_result_for_a_repeated_command(
    db: Any, filled: Any
) -> None:
    from uuid import UUID

    event, command = one(), UUID(int=7)
    first = filled.append("s", event, command_id=command)
    db.freeze_store("a")
    again = filled.append("s", event, command_id=command)
    assert (again.version, again.duplicate) == (first.version, True)


def test_freezing_twice_is_recorded_once(db: Any, filled: Any) -> None:
    for call in (db.thaw_store, db.freeze_store, db.freeze_store, db.thaw_store, db.thaw_store):
        assert call("a") is None
    assert life(db)[2:] == ["StoreFrozen", "StoreThawed"]


def test_the_status_reports_a_frozen_store(open_db: Any, data_dir: Path) -> None:
    db = open_db(data_dir, durability="os")
    db.create_store("a").append("s", one())
    db.freeze_store("a")
    for _ in range(2):
        assert db.get_store_status("a") is StoreStatus.FROZEN
        assert db.list_stores()["a"].status == "frozen"
        assert db.store("a").info().status == "frozen"
        assert db.list_stores()["default"].status == "running"
        with pytest.raises(pyesdb.StoreFrozen):
            db.store("a").append("s", one())
        db.close()
        db = open_db(data_dir)
    db.thaw_store("a")
    assert db.get_store_status("a") is StoreStatus.RUNNING
    db.close()
    assert open_db(data_dir).store("a").append("s", one()).version == 1


def test_the_default_store_can_be_frozen(open_db: Any, data_dir: Path) -> None:
    db = open_db(data_dir, durability="os")
    db.freeze_store("default")
    db.close()
    db = open_db(data_dir)
    with pytest.raises(pyesdb.StoreFrozen):
        db.store().append("s", one())
    db.create_store("a").append("s", one())
    db.thaw_store("default")
    assert db.store().append("s", one()).version == 0


@pytest.mark.parametrize("call", ["freeze_store", "thaw_store"])
def test_freezing_an_invalid_target_is_refused(db: Any, call: str) -> None:
    with pytest.raises(pyesdb.RequestError, match="catalog"):
        getattr(db, call)("$system")
    with pytest.raises(pyesdb.StoreNotFound):
        getattr(db, call)("nowhere")
    for bad in ("A", "../a", 5, None):
        with pytest.raises(pyesdb.InvalidStoreId):
            getattr(db, call)(bad)
    db.create_store("a")
    db.remove_store("a")
    with pytest.raises(pyesdb.StoreNotFound, match="trash"):
        getattr(db, call)("a")
    assert db.create_store("b").append("s", one()).version == 0


def test_a_frozen_store_can_be_configured_backed_up_and_removed(
    db: Any, filled: Any, tmp_path: Path
) -> None:
    db.freeze_store("a")
    assert db.update_store("a", max_events=3, description="x").max_events == 3
    db.backup_store("a", tmp_path / "backup")
    assert db.restore_backup(tmp_path / "backup", as_="b").version("s") == 2
    db.thaw_store("a")
    with pytest.raises(pyesdb.LimitExceeded):
        filled.append("s", one())
    db.freeze_store("a")
    db.remove_store("a")
    assert db.create_store("a").append("s", one()).version == 0


def test_a_recreated_store_is_not_frozen(db: Any, filled: Any) -> None:
    db.freeze_store("a")
    db.remove_store("a")
    assert db.create_store("a").append("s", one()).version == 0
    assert db.get_store_status("a") is StoreStatus.RUNNING
    assert db.recover_store("a", as_="b").info().status is StoreStatus.FROZEN


# -- other processes


class DiedError(Exception):
    """Simulates a process that is killed between two steps."""


def die(step: str) -> None:
    raise DiedError


@pytest.mark.slow
@pytest.mark.not_on(
    "replicated", reason="other processes may not open the directory of a replicated database"
)
def test_a_process_that_has_the_store_open_is_refused_at_once(data_dir: Path) -> None:
    with pyesdb.open(data_dir, durability="os") as db, other(data_dir) as say:
        store = db.create_store("a")
        append = "store.append('s', one()).version"
        assert say(append) == "0"
        for version in range(1, 4):
            db.freeze_store("a")
            assert say(append) == "StoreFrozen"
            assert say("db.get_store_status('a')") == repr(StoreStatus.FROZEN)
            assert say("store.version('s')") == str(version - 1)
            db.thaw_store("a")
            assert say(append) == str(version)
        assert say("db.freeze_store('a')") == "None"
        with pytest.raises(pyesdb.StoreFrozen):
            store.append("s", one())


@pytest.mark.slow
@pytest.mark.not_on(
    "replicated", reason="other processes may not open the directory of a replicated database"
)
def test_a_process_with_a_stale_catalog_does_not_undo_a_freeze_or_a_setting(data_dir: Path) -> None:
    """It has an older revision, and reads the catalog only when it opens its files."""
    with pyesdb.open(data_dir, durability="os") as db, other(data_dir) as say:
        db.create_store("a").append("s", one())
        assert say("db.freeze_store('a')") == "None"
        db.thaw_store("a")
        db.update_store("a", max_events=2)
        assert say("store.append('s', one()).version") == "1"
        assert say("store.append('s', one()).version") == "LimitExceeded"
        db.freeze_store("a")
        assert say("store.append('s', one()).version") == "StoreFrozen"
        with pytest.raises(pyesdb.StoreFrozen):
            db.store("a").append("s", one())
        assert say("db.thaw_store('a')") == "None"
        db.update_store("a", max_events=3)
        assert say("store.append('s', one()).version") == "2"
        assert db.store("a").version("s") == 2
        with pytest.raises(pyesdb.LimitExceeded):
            db.store("a").append("s", one())


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
def test_a_freeze_interrupted_by_a_crash_takes_effect_at_the_next_open(
    data_dir: Path, open_db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    db = open_db(data_dir, durability="os")
    db.create_store("a").append("s", one())
    with monkeypatch.context() as patch:
        patch.setattr(reconcile, "hook", die)
        with pytest.raises(DiedError):
            db.freeze_store("a")
    db.close()
    db = open_db(data_dir)
    assert db.get_store_status("a") is StoreStatus.FROZEN
    with pytest.raises(pyesdb.StoreFrozen):
        db.store("a").append("s", one())
    assert db.store("a").version("s") == 0


@pytest.mark.not_on(
    "replicated", reason="one entry creates a replicated store, so it is never half made"
)
@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
def test_freezing_a_half_created_store_completes_its_creation(
    data_dir: Path, open_db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its creator was killed after StoreCreated; freezing the store completes its creation."""
    db = open_db(data_dir, durability="os")

    with monkeypatch.context() as patch:
        patch.setattr(reconcile, "hook", die)
        with pytest.raises(DiedError):
            db.create_store("a")
    assert db.get_store_status("a") is StoreStatus.STARTING
    db.freeze_store("a")
    assert db.get_store_status("a") is StoreStatus.FROZEN
    with pytest.raises(pyesdb.StoreFrozen):
        db.store("a").append("s", one())
    db.thaw_store("a")
    assert db.store("a").append("s", one()).version == 0


# -- duties


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
def test_periodic_tasks_skip_frozen_stores(
    clock: Any, db: Any, caplog: pytest.LogCaptureFixture
) -> None:
    store = db.create_store("a", max_age=60)
    store.append("s", new_events(2))
    db.freeze_store("a")
    clock.move(hours=1)
    duties = core(db).periodic_tasks
    core(db).start_periodic_tasks()
    with caplog.at_level(logging.DEBUG, "pyesdb"):
        for name in ("age", "refresh", "trash"):
            duties.run(name)
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []
    assert len(store.read("s").to_list()) == 2
    db.thaw_store("a")
    duties.run("age")
    assert store.read("s").to_list() == []
