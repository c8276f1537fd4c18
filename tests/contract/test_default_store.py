"""The default store, which every open creates, can be replaced as long as it is unused."""

import re
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.engine.node import reconcile
from pyesdb.engine.node.lifecycle import default_store, stores
from tests.support.contract.other import other
from tests.support.contract.tools import everything, new_events, one

Bring = Callable[[Any], Any]


@pytest.fixture
def backup(tmp_path: Path) -> Path:
    """Of the default store of another machine."""
    with pyesdb.open(tmp_path / "lost", durability="os") as db:
        db.store().append("s", new_events(3))
        db.update_store("default", description="kept")
        db.backup_store("default", tmp_path / "default.backup")
    return tmp_path / "default.backup"


def restore(db: Any, backup: Path) -> Any:
    return db.restore_backup(backup)


def copy(db: Any, backup: Path) -> Any:
    db.restore_backup(backup, as_="source")
    return db.copy_store("source", "default")


def split(db: Any, backup: Path) -> Any:
    db.restore_backup(backup, as_="source")
    return db.copy_store("source", "default", select=select.stream("s"))


def recover(db: Any, backup: Path) -> Any:
    db.restore_backup(backup, as_="source")
    db.remove_store("source")
    return db.recover_store("source", as_="default")


BRINGING = [restore, copy, split, recover]


@pytest.mark.parametrize("bring", BRINGING)
@pytest.mark.parametrize("exclusive", [False, True])
def test_an_unused_default_store_can_be_replaced(
    open_db: Any, data_dir: Path, backup: Path, bring: Any, *, exclusive: bool
) -> None:
    with open_db(data_dir, durability="os", exclusive=exclusive) as db:
        early = db.store()
        follower = early.follow()
        assert (early.exists("s"), follower.get(0)) == (False, None)
        store = bring(db, backup)
        assert (store.id, store.version("s")) == ("default", 2)
        assert db.get_store_config("default").description == "kept"
        assert store.verify().problems == ()
        with pytest.raises(pyesdb.StoreRemoved):
            early.append("s", one())
        with pytest.raises(pyesdb.StoreRemoved):
            follower.get(0)
        assert db.store().append("s", one()).version == 3
        assert [found.store_id for found in db.trash()] == ["default"]
        with pytest.raises(pyesdb.StoreAlreadyExists, match="PYESDB_STORE_ID"):
            bring(db, backup) if bring is restore else db.copy_store("default", "default")
    with open_db(data_dir) as db:
        assert db.store().version("s") == 3


def test_a_removed_store_with_the_default_id_can_be_recovered(
    open_db: Any, data_dir: Path, monkeypatch: Any
) -> None:
    """It was no default store when it was removed."""
    with open_db(data_dir, durability="os") as db:
        db.create_store("main").append("s", new_events(2))
        db.remove_store("main")
    monkeypatch.setenv("PYESDB_STORE_ID", "main")
    with open_db(data_dir, durability="os") as db:
        assert not db.store().exists("s")
        before = db.trash()
        assert db.recover_store("main").version("s") == 1
        assert len(before) == len(db.trash()) == 1
        assert before != db.trash()
        with pytest.raises(pyesdb.StoreAlreadyExists):
            db.recover_store("main")


USES: dict[str, Callable[[Any], object]] = {
    "an event": lambda store: store.append("s", one()),
    "what is gone": lambda store: (
        store.append("s", one()),
        store.tombstone_stream("s"),
        store.scavenge(),
    ),
    "a subscription": lambda store: store.save_subscription("sub", select.everything),
    "a cursor": lambda store: store.append("s", [], tracking=("source", 1)),
}


@pytest.mark.not_on(
    "cluster", reason="it changes parts of the engine, which a server has in its own process"
)
@pytest.mark.not_on(
    "processes",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
@pytest.mark.parametrize("use", USES)
def test_a_used_default_store_is_not_replaced(
    db: Any, data_dir: Path, backup: Path, use: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even if it is used between the first check and the lock."""
    found = default_store.replace

    def late(*arguments: Any) -> Any:
        with pyesdb.open(data_dir) as again:
            USES[use](again.store())
        return found(*arguments)

    before = db.store()
    with monkeypatch.context() as patch:
        patch.setattr(stores, "replace", late)
        with pytest.raises(pyesdb.StoreAlreadyExists, match="has been used"):
            db.restore_backup(backup)
    for bring in (restore, recover):
        with pytest.raises(pyesdb.StoreAlreadyExists, match="use another id"):
            bring(db, backup)
    assert (before.info().status, db.store().stats()) == ("running", before.stats())
    assert all(found.store_id == "source" for found in db.trash())
    assert db.restore_backup(backup, as_="other").version("s") == 2


@pytest.mark.slow
@pytest.mark.not_on(
    "replicated", reason="other processes may not open the directory of a replicated database"
)
def test_another_process_notices_the_replacement(data_dir: Path, backup: Path) -> None:
    with pyesdb.open(data_dir, durability="os") as db, other(data_dir) as say:
        assert say("handles.update(d=db.store()) or handles['d'].exists('s')") == "False"
        db.restore_backup(backup)
        assert say("handles['d'].append('s', one())") == "StoreRemoved"
        assert say("db.store().append('s', one()).version") == "3"


@pytest.mark.parametrize("exclusive", [False, True])
def test_only_one_of_many_concurrent_restores_replaces_the_default_store(
    data_dir: Path, backup: Path, exclusive: bool
) -> None:
    outcomes: list[str] = []
    with pyesdb.open(data_dir, durability="os", exclusive=exclusive) as db:

        def bring() -> None:
            try:
                outcomes.append(str(db.restore_backup(backup).version("s")))
            except pyesdb.StoreAlreadyExists:
                outcomes.append("exists")

        threads = [threading.Thread(target=bring) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert sorted(outcomes) == ["2", *["exists"] * 3]


def test_only_one_of_two_overlapping_restores_replaces_the_default_store(
    data_dir: Path, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    moved, go_on = threading.Event(), threading.Event()
    restored: list[str] = []
    real = default_store.try_repair

    def hook(step: str) -> None:
        if step == "in the trash":
            moved.set()
            assert go_on.wait(60)
        elif step == "draft made" and moved.is_set():
            go_on.set()

    with pyesdb.open(data_dir, durability="os") as db:
        first = threading.Thread(
            target=lambda: restored.append(str(db.restore_backup(backup).version("s")))
        )

        def before_the_open(path: Path) -> None:
            real(path)
            if threading.current_thread() is not first and not first.ident:
                first.start()
                assert moved.wait(60)

        monkeypatch.setattr(reconcile, "hook", hook)
        monkeypatch.setattr(default_store, "try_repair", before_the_open)
        try:
            with pytest.raises(pyesdb.StoreAlreadyExists):
                db.restore_backup(backup)
        finally:
            go_on.set()
            first.join()
        assert restored == ["2"]


def test_max_stores_counts_a_replaced_default_store_once(data_dir: Path, backup: Path) -> None:
    with pyesdb.open(data_dir, durability="os", config={"max_stores": 1}) as db:
        assert db.restore_backup(backup).version("s") == 2


@pytest.mark.not_on("replicated", reason="a lost copy is made again from the shared log")
def test_a_lost_or_damaged_default_store_can_be_replaced(data_dir: Path, backup: Path) -> None:
    """The error for a damaged one says how to replace it, and following it works."""
    folder = data_dir / "stores" / "default"
    with pyesdb.open(data_dir, durability="os") as db:
        db.store().append("s", NewEvent("Lost"))
    (folder / "store.db").write_bytes(b"damage" * 1000)
    with (
        pyesdb.open(data_dir) as db,
        pytest.raises(
            pyesdb.StoreAlreadyExists,
            match=re.escape(f"move {folder} to another place and keep it"),
        ),
    ):
        db.restore_backup(backup)
    folder.rename(data_dir.parent / "kept")
    with pyesdb.open(data_dir) as db:
        assert db.get_store_status("default") == "failed"
        before = db.restore_backup(backup)
        assert [event[2] for event in everything(before)] == [0, 1, 2]


@pytest.mark.not_on("windows", reason="it renames the folder of an open store")
@pytest.mark.not_on(
    "replicated", reason="other processes may not open the directory of a replicated database"
)
def test_a_default_store_with_an_interrupted_key_change_counts_as_used(
    data_dir: Path, backup: Path
) -> None:
    """Its directory is being moved, before the first check or after it."""
    folder, aside = data_dir / "stores" / "default", data_dir / "swap" / "default.old"
    found = default_store.replace

    def late(*arguments: Any) -> Any:
        folder.rename(aside)
        return found(*arguments)

    with pyesdb.open(data_dir, durability="os") as db:
        db.store().append("s", new_events(3))
    aside.parent.mkdir()
    with pyesdb.open(data_dir) as db:
        folder.rename(aside)
        with pytest.raises(pyesdb.StoreAlreadyExists, match="has been used"):
            db.restore_backup(backup)
        assert [event.version for event in db.store().read("s")] == [0, 1, 2]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(stores, "replace", late)
            patch.setattr(stores, "is_used", lambda *_: False)
            with pytest.raises(pyesdb.StoreAlreadyExists, match="has been used"):
                db.restore_backup(backup)
        assert db.trash() == []
        assert db.store().append("s", one()).version == 3


@pytest.mark.not_on("cluster-elsewhere", reason="another node does what fails on one")
@pytest.mark.not_on(
    "processes",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
@pytest.mark.parametrize("bring", [restore, copy, split])
def test_a_late_failure_of_the_replacement_leaves_a_default_store(
    db: Any, backup: Path, bring: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(step: str) -> None:
        if step == "draft identified" and db.trash():
            raise pyesdb.DiskFull("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(reconcile, "hook", full)
        with pytest.raises(pyesdb.DiskFull):
            bring(db, backup)
    assert db.store().append("s", one()).version == 0
    assert db.get_store_status("default") == "running"


SETTING_UP: dict[str, Callable[[Any], object]] = {
    "a setting": lambda db: db.update_store("default", max_count=5),
    "a description": lambda db: db.update_store("default", description="mine"),
    "a freeze": lambda db: db.freeze_store("default"),
}


@pytest.mark.parametrize("what", SETTING_UP)
def test_a_configured_default_store_is_not_replaced(db: Any, backup: Path, what: str) -> None:
    SETTING_UP[what](db)
    with pytest.raises(pyesdb.StoreAlreadyExists, match="used or set up"):
        db.restore_backup(backup)


def test_the_replaced_store_is_erased_if_trash_keep_is_zero(data_dir: Path, backup: Path) -> None:
    with pyesdb.open(data_dir, durability="os", config={"trash_keep": 0}) as db:
        assert db.restore_backup(backup).version("s") == 2
        assert (db.trash(), list((data_dir / "trash").iterdir())) == ([], [])


def test_a_replaced_store_is_moved_to_the_trash_later_if_the_first_attempt_fails(
    db: Any, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Handles that had it open get an error, and the next operation moves it."""
    early, move, calls = db.store(), reconcile.move_to_trash, [0]
    assert not early.exists("s")

    def failing(*arguments: Any) -> None:
        calls[0] += 1
        if calls[0] == 1:
            raise OSError(5, "Input/output error")
        move(*arguments)

    monkeypatch.setattr(reconcile, "move_to_trash", failing)
    assert db.restore_backup(backup).version("s") == 2
    with pytest.raises(pyesdb.StoreRemoved):
        early.append("s", one())
    assert [found.store_id for found in db.trash()] == ["default"]
