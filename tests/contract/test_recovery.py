"""API "Stores": the trash, recovery, and the expiry of removed stores."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import StoreStatus
from pyesdb.engine.node import trash
from tests.support.contract.other import other
from tests.support.contract.store_life import core, life
from tests.support.contract.tools import everything, new_events, one, types


def trashed(db: Any) -> list[tuple[str, int]]:
    return [(found.store_id, found.incarnation) for found in db.trash()]


def made(db: Any, store_id: str = "a", type: str = "First", **settings: Any) -> int:
    """Make a store with an event, and remove it; returns its incarnation."""
    store = db.create_store(store_id, **settings)
    store.append("s", one(type))
    incarnation: int = store.info().incarnation
    db.remove_store(store_id)
    return incarnation


def test_erasing_with_kept_backups_is_no_purge(db: Any) -> None:
    made(db)
    with pytest.raises(pyesdb.RequestError, match="keep_backups"):
        db.erase_from_trash("a", keep_backups="no")
    db.erase_from_trash("a", keep_backups=True)
    [erased] = [event.json() for event in db.audit(store_id="a") if event.type == "StoreErased"]
    assert (trashed(db), bool(erased.get("purge"))) == ([], False)


def test_erasing_from_the_trash_spares_the_live_store(db: Any) -> None:
    first, second, third = made(db), made(db), made(db)
    live = db.create_store("a")
    live.append("s", one("Live"))
    db.erase_from_trash("a", incarnation=second)
    assert trashed(db) == [("a", first), ("a", third)]
    for incarnation in (second, live.info().incarnation):
        with pytest.raises(pyesdb.StoreNotFound, match="nothing was erased"):
            db.erase_from_trash("a", incarnation=incarnation)
    for bad in ("1", True, -1, 1 << 70):
        with pytest.raises(pyesdb.RequestError, match="incarnation"):
            db.erase_from_trash("a", incarnation=bad)
    db.erase_from_trash("a")
    with pytest.raises(pyesdb.StoreNotFound, match="nothing was erased"):
        db.erase_from_trash("a")
    assert (trashed(db), types(live.read_all())) == ([], ["Live"])
    erased = [event.json() for event in db.audit(store_id="a") if event.type == "StoreErased"]
    assert [each["incarnation"] for each in erased] == [second, first, third]


# -- what is recovered


def test_a_recovered_store_is_unchanged(db: Any) -> None:
    store = db.create_store("a", description="Acme")
    store.append("s", new_events(3, tags=["t"]))
    store.record_snapshot("A", "s", 1, {"n": 1})
    store.set_stream_metadata("s", max_count=2)
    before, info = everything(store), store.info()
    db.remove_store("a")
    again = db.recover_store("a")
    assert again.id == "a"
    assert everything(again) == before
    assert again.info() == info
    assert db.get_store_status("a") is StoreStatus.RUNNING
    assert again.read_snapshot("A", "s").version == 1
    assert again.append("s", one(), expected=2).position == 4
    assert life(db) == ["StoreCreated", "StoreReady", "StoreRemoved", "StoreRecovered"]
    assert db.trash() == []


def test_earlier_handles_and_tokens_work_after_a_recovery(db: Any) -> None:
    store = db.create_store("a")
    token = store.append("s", new_events(2)).token
    unbound = db.store("a")
    db.remove_store("a")
    with pytest.raises(pyesdb.StoreRemoved):
        store.version("s")
    with pytest.raises(pyesdb.StoreNotFound):
        unbound.version("s")
    db.recover_store("a")
    assert store.version("s") == 1
    assert unbound.version("s") == 1
    assert len(store.read_all(at_least=token).to_list()) == 2
    assert store.append("s", one(), expected=1).token.incarnation == token.incarnation


def test_a_store_can_be_recovered_under_another_id(db: Any) -> None:
    store = db.create_store("a", tags=["eu"], description="Acme")
    store.append("s", one())
    created, incarnation = store.info().created, store.info().incarnation
    db.remove_store("a")
    found = db.recover_store("a", as_="b")
    assert found.id == "b"
    assert found.verify().problems == ()
    info = found.info()
    assert (info.store_id, info.incarnation, info.created) == ("b", incarnation, created)
    assert list(info.config.tags) == ["eu"]
    assert Path(info.config.data_dir).name == "b"
    assert found.read_all().first().store == "b"
    assert found.append("s", one(), expected=0).version == 1
    with pytest.raises(pyesdb.StoreRemoved, match="'b'"):
        store.version("s")
    with pytest.raises(pyesdb.StoreNotFound, match="recovered as 'b'"):
        db.store("a").version("s")
    assert list(db.list_stores()) == ["b", "default"]
    assert db.create_store("a").read_all().to_list() == []
    db.remove_store("b")
    assert trashed(db) == [("b", incarnation)]
    assert db.recover_store("b").version("s") == 1


def test_an_id_can_be_purged_after_its_only_store_was_recovered_under_another(db: Any) -> None:
    db.create_store("a").append("s", one())
    db.remove_store("a")
    db.recover_store("a", as_="b")
    db.remove_store("a", purge=True, with_copies=False)
    assert db.store("b").version("s") == 0


def test_a_recovery_survives_reopening(open_db: Any, data_dir: Path) -> None:
    db = open_db(data_dir, durability="os")
    for name in ("a", "b", "c"):
        made(db, name)
    db.recover_store("a")
    db.recover_store("b", as_="d")
    before = db.list_stores()
    left = db.trash()
    db.close()
    again = open_db(data_dir, durability="os")
    assert again.list_stores() == before
    assert again.trash() == left
    for name in ("a", "d"):
        assert types(again.store(name).read_all()) == ["First"]
        assert again.store(name).append("s", one()).version == 1
    assert again.recover_store("c").version("s") == 0


def test_a_recovered_store_keeps_its_settings_template_and_frozen_state(db: Any) -> None:
    db.save_template("small", max_events=2)
    db.create_store("a", template="small", timeout=7).append("s", one())
    db.update_store("a", description="updated")
    db.freeze_store("a")
    for target in (None, "b"):
        config = db.get_store_config("a")
        db.remove_store("a")
        store = db.recover_store("a", as_=target)
        info = store.info()
        assert (info.status, info.template) == (StoreStatus.FROZEN, "small")
        with pytest.raises(pyesdb.StoreFrozen):
            store.append("s", one())
        for name in ("timeout", "description", "max_events"):
            assert getattr(info.config, name) == getattr(config, name)
            assert info.config.origin(name) == config.origin(name)
    db.thaw_store("b")
    store.append("s", one())
    with pytest.raises(pyesdb.LimitExceeded):
        store.append("s", one())
    db.save_template("small", max_events=3)
    assert store.append("s", one()).version == 2


def test_a_recovered_store_follows_a_template_that_changed_meanwhile(db: Any) -> None:
    db.save_template("t", max_events=1)
    made(db, template="t")
    db.save_template("t", max_events=2)
    store = db.recover_store("a")
    store.append("s", one())
    with pytest.raises(pyesdb.LimitExceeded):
        store.append("s", one())


# -- several of one id


def test_the_store_removed_last_is_recovered_first(clock: Any, db: Any) -> None:
    first, second, third = (made(db, type=name) for name in ("First", "Second", "Third"))
    assert trashed(db) == [("a", first), ("a", second), ("a", third)]
    assert types(db.recover_store("a").read_all()) == ["Third"]
    with pytest.raises(pyesdb.StoreAlreadyExists, match="as_"):
        db.recover_store("a")
    assert types(db.recover_store("a", as_="b").read_all()) == ["Second"]
    assert types(db.recover_store("a", as_="c").read_all()) == ["First"]
    with pytest.raises(pyesdb.StoreAlreadyExists, match="none is in the trash"):
        db.recover_store("a", as_="d")
    assert list(db.list_stores()) == ["a", "b", "c", "default"]
    assert db.trash() == []


def test_the_trash_is_ordered_by_removal_not_by_creation(clock: Any, db: Any) -> None:
    first, second = made(db, type="First"), made(db, type="Second")
    db.recover_store("a", as_="b")
    assert types(db.recover_store("a").read_all()) == ["First"]
    db.remove_store("b")
    db.recover_store("b", as_="c")
    db.remove_store("a")
    db.remove_store("c")
    assert trashed(db) == [("a", first), ("c", second)]
    db.recover_store("c", as_="a")
    db.remove_store("a")
    assert trashed(db) == [("a", first), ("a", second)]
    assert types(db.recover_store("a").read_all()) == ["Second"]


def test_a_recreated_store_and_its_recovered_predecessor_coexist(
    open_db: Any, data_dir: Path
) -> None:
    db = open_db(data_dir, durability="os")
    old = db.create_store("a")
    old.append("s", one("Old"))
    db.remove_store("a")
    new = db.create_store("a")
    new.append("s", one("New"))
    for _ in range(2):
        assert len(db.trash()) == 1
        db.close()
        db = open_db(data_dir, durability="os")
    assert types(db.recover_store("a", as_="b").read_all()) == ["Old"]
    assert types(db.store("a").read_all()) == ["New"]
    assert db.store("a").append("s", one()).version == 1
    assert db.store("b").append("s", one()).version == 1


def test_an_older_store_is_recovered_under_its_own_id(db: Any) -> None:
    made(db, type="First")
    made(db, type="Second")
    db.recover_store("a", as_="b")
    assert types(db.recover_store("a").read_all()) == ["First"]
    db.remove_store("a")
    db.remove_store("a", purge=True, with_copies=False)
    assert life(db)[-1] == "StoreErased"
    db.remove_store("b")
    assert types(db.recover_store("b", as_="a").read_all()) == ["Second"]


def test_recovering_under_another_id_keeps_the_removed_store_with_that_id_in_the_trash(
    db: Any,
) -> None:
    kept = made(db, "b", "Kept")
    made(db, "a", "Moved")
    assert types(db.recover_store("a", as_="b").read_all()) == ["Moved"]
    assert trashed(db) == [("b", kept)]
    assert types(db.recover_store("b", as_="c").read_all()) == ["Kept"]


# -- refusals


def test_recovery_fails_if_the_trash_has_no_such_store(db: Any) -> None:
    with pytest.raises(pyesdb.StoreNotFound, match="There is no store 'a'"):
        db.recover_store("a")
    db.create_store("a")
    for target in (None, "b"):
        with pytest.raises(pyesdb.StoreAlreadyExists):
            db.recover_store("a", as_=target)
    db.remove_store("a", purge=True)
    with pytest.raises(pyesdb.StoreNotFound, match="erased"):
        db.recover_store("a")
    assert [kind for kind in life(db) if kind == "StoreRecovered"] == []


def test_recovery_onto_an_existing_store_is_refused(db: Any) -> None:
    made(db)
    db.store().append("s", one())
    for target in ("default", "b"):
        db.create_store(target, exist_ok=True)
        with pytest.raises(pyesdb.StoreAlreadyExists, match=target):
            db.recover_store("a", as_=target)
    assert len(db.trash()) == 1
    assert db.store("b").read_all().to_list() == []
    assert db.recover_store("a", as_="a").version("s") == 0


@pytest.mark.parametrize("bad", ["$system", "A", "", "../a", 5, b"a"])
def test_an_invalid_id_is_refused(db: Any, bad: Any) -> None:
    made(db)
    with pytest.raises(pyesdb.InvalidStoreId):
        db.recover_store(bad)
    with pytest.raises(pyesdb.InvalidStoreId):
        db.recover_store("a", as_=bad)
    assert len(db.trash()) == 1


def test_max_stores_counts_recovered_stores(open_db: Any, data_dir: Path) -> None:
    db = open_db(data_dir, durability="os", config={"max_stores": 2})
    made(db)
    db.create_store("b")
    for target in (None, "c"):
        with pytest.raises(pyesdb.LimitExceeded) as caught:
            db.recover_store("a", as_=target)
        assert caught.value.setting == "max_stores"
    assert len(db.trash()) == 1
    db.remove_store("b")
    assert db.recover_store("a").version("s") == 0
    with pytest.raises(pyesdb.LimitExceeded):
        db.create_store("b")


def test_a_read_only_handle_cannot_recover(open_db: Any, data_dir: Path) -> None:
    db = open_db(data_dir, durability="os")
    made(db)
    db.close()
    db = open_db(data_dir, read_only=True)
    assert [found.store_id for found in db.trash()] == ["a"]
    with pytest.raises(pyesdb.AccessDenied):
        db.recover_store("a")


# -- the trash


def test_the_trash_lists_size_removal_time_and_expiry(clock: Any, db: Any, data_dir: Path) -> None:
    db.create_store("b", trash_keep=timedelta(hours=1)).append("s", one())
    incarnation = db.store("b").info().incarnation
    clock.move(minutes=1)
    removed = clock.now
    db.remove_store("b")
    clock.move(minutes=1)
    other = made(db, "a")
    b, a = db.trash()
    assert (b.store_id, b.incarnation, a.store_id, a.incarnation) == ("b", incarnation, "a", other)
    assert (b.removed, b.expires) == (removed, removed + timedelta(hours=1))
    assert (a.removed, a.expires) == (clock.now, clock.now + timedelta(days=1))
    files = list((data_dir / "trash" / f"b.{incarnation}").iterdir())
    assert b.bytes == sum(path.stat().st_size for path in files) > 4096
    with pytest.raises(pyesdb.StoreNotFound, match=b.expires.isoformat(timespec="seconds")[:16]):
        db.get_store_status("b")


def test_trash_keep_follows_updates_and_templates(clock: Any, db: Any) -> None:
    db.save_template("short", trash_keep=60)
    db.create_store("a", template="short")
    db.create_store("b")
    db.update_store("b", trash_keep=120)
    for name in ("a", "b"):
        db.remove_store(name)
    assert [found.expires - found.removed for found in db.trash()] == [
        timedelta(seconds=60),
        timedelta(seconds=120),
    ]


def test_a_trash_keep_of_0_erases_at_once(db: Any, data_dir: Path) -> None:
    made(db, trash_keep=0)
    assert db.trash() == []
    assert list((data_dir / "trash").iterdir()) == []
    assert life(db)[-2:] == ["StoreRemoved", "StoreErased"]
    with pytest.raises(pyesdb.StoreNotFound, match="erased"):
        db.recover_store("a")
    assert db.create_store("a").read_all().to_list() == []


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
@pytest.mark.parametrize("how", ["open", "duty"])
def test_a_removed_store_is_erased_exactly_when_it_expires(
    clock: Any, open_db: Any, data_dir: Path, how: str
) -> None:
    db = open_db(data_dir, durability="os")
    made(db, "a", trash_keep=60)
    made(db, "a", trash_keep=60)
    made(db, "b", trash_keep=61)

    def look() -> Any:
        if how == "duty":
            core(db).expire_trash()
            return db
        db.close()
        return open_db(data_dir)

    clock.move(seconds=59)
    db = look()
    assert [found.store_id for found in db.trash()] == ["a", "a", "b"]
    clock.move(seconds=1)
    db = look()
    assert [found.store_id for found in db.trash()] == ["b"]
    assert len(list((data_dir / "trash").iterdir())) == 1
    assert life(db)[-2:] == ["StoreErased", "StoreErased"]
    with pytest.raises(pyesdb.StoreNotFound):
        db.recover_store("a")
    clock.move(seconds=1)
    db = look()
    assert db.trash() == []
    assert list((data_dir / "trash").iterdir()) == []
    assert life(db, "b")[-1] == "StoreErased"


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
def test_a_recovered_store_is_not_erased_at_its_former_trash_expiry(clock: Any, db: Any) -> None:
    made(db, trash_keep=60)
    store = db.recover_store("a")
    clock.move(hours=1)
    core(db).expire_trash()
    assert store.version("s") == 0
    db.remove_store("a")
    core(db).expire_trash()
    assert len(db.trash()) == 1


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
def test_expiry_is_checked_again_after_a_concurrent_recovery(
    clock: Any, db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It was recovered and removed again while the duty was about to erase it."""
    made(db, trash_keep=60)
    clock.move(seconds=60)
    real = trash.reconcile.erase

    def late(*args: Any, **options: Any) -> None:
        monkeypatch.undo()
        db.recover_store("a")
        db.remove_store("a")
        real(*args, **options)

    monkeypatch.setattr(trash.reconcile, "erase", late)
    core(db).expire_trash()
    assert life(db)[-1] == "StoreRemoved"
    assert db.recover_store("a").version("s") == 0


def test_purge_erases_a_store_that_is_only_in_the_trash(db: Any, data_dir: Path) -> None:
    made(db)
    made(db)
    kept = made(db, "b")
    db.remove_store("a", purge=True)
    assert trashed(db) == [("b", kept)]
    assert [path.name for path in (data_dir / "trash").iterdir()] == [f"b.{kept}"]
    db.remove_store("a", purge=True)  # a repetition
    with pytest.raises(pyesdb.StoreNotFound):
        db.remove_store("never", purge=True)
    db.remove_store("never", purge=True, missing_ok=True)
    with pytest.raises(pyesdb.StoreNotFound, match="trash"):
        db.remove_store("b")


def test_purging_a_live_store_erases_its_predecessors(db: Any, data_dir: Path) -> None:
    """A tenant that is to be erased may lie in the trash since it was restored."""
    made(db)
    kept = made(db, "b")
    db.create_store("a")
    db.remove_store("a", purge=True)
    assert trashed(db) == [("b", kept)]
    assert [path.name for path in (data_dir / "trash").iterdir()] == [f"b.{kept}"]


# -- races


ROUNDS = 12


def test_recovery_and_erasure_have_one_winner(data_dir: Path) -> None:
    with pyesdb.open(data_dir, durability="os") as db, ThreadPoolExecutor(3) as pool:
        for n in range(ROUNDS):
            made(db)
            start = threading.Barrier(3)

            def racing(call: Any, start: threading.Barrier = start) -> bool:
                start.wait(30)
                try:
                    call()
                except pyesdb.StoreNotFound, pyesdb.StoreAlreadyExists:
                    return False
                return True

            recovered = [
                pool.submit(racing, lambda: db.recover_store("a")),
                pool.submit(racing, lambda n=n: db.recover_store("a", as_=f"b{n}")),
            ]
            erasing = pool.submit(racing, lambda: trash.purge(core(db), "a"))
            won = [future.result(60) for future in recovered]
            assert erasing.result(60)
            assert sum(won) + life(db).count("StoreErased") <= n + 1
            if any(won):
                store = db.store("a" if won[0] else f"b{n}")
                assert types(store.read_all()) == ["First"]
                assert store.append("s", one()).version == 1
                db.remove_store(store.id, purge=True)
            assert db.trash() == []
            assert list((data_dir / "trash").iterdir()) == []
            assert list(db.list_stores()) == ["default"]


@pytest.mark.not_on(
    "replicated", reason="other processes may not open the directory of a replicated database"
)
@pytest.mark.slow
def test_only_one_of_two_processes_recovers_a_store(data_dir: Path) -> None:
    """This process erases what the other one recovers, many times, at the same moment."""
    with (
        pyesdb.open(data_dir, durability="os") as db,
        other(data_dir) as say,
        ThreadPoolExecutor(1) as pool,
    ):
        for _ in range(ROUNDS):
            made(db)
            theirs = pool.submit(say, "db.recover_store('a').append('s', one()).version")
            trash.purge(core(db), "a")
            said = theirs.result(60)
            if life(db)[-1] == "StoreErased":
                assert said in ("StoreNotFound", "StoreRemoved")
            else:
                assert said == "1"
                assert db.store("a").version("s") == 1
                db.remove_store("a", purge=True)
            assert list((data_dir / "trash").iterdir()) == []


# -- another process that had it open


@pytest.mark.slow
@pytest.mark.not_on(
    "replicated", reason="other processes may not open the directory of a replicated database"
)
def test_a_process_that_kept_the_store_open_continues_after_the_recovery(data_dir: Path) -> None:
    with pyesdb.open(data_dir, durability="os") as db, other(data_dir) as say:
        db.create_store("a")
        assert say("store.append('s', one()).version") == "0"
        db.remove_store("a")
        db.recover_store("a")
        # no write here since then: the removal must no longer block the other process
        assert say("store.append('s', one()).version") == "1"
        db.remove_store("a")
        assert say("store.append('s', one()).version") == "StoreRemoved"
        assert say("store.version('s')") == "StoreRemoved"
        db.recover_store("a")
        assert say("store.append('s', one()).version") == "2"
        assert db.store("a").version("s") == 2


@pytest.mark.slow
@pytest.mark.not_on(
    "replicated", reason="other processes may not open the directory of a replicated database"
)
def test_another_process_finishes_an_interrupted_recovery(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A recovery was cut short before the move: a process that has the store open finishes it."""
    with pyesdb.open(data_dir, durability="os") as db, other(data_dir) as say:
        store = db.create_store("a")
        store.append("s", one())
        assert say("store.version('s')") == "0"
        db.remove_store("a")
        with monkeypatch.context() as patch:
            patch.setattr(trash.reconcile, "reconcile", lambda *_: None)
            db.recover_store("a")
        assert db.get_store_status("a") is StoreStatus.STARTING
        assert say("store.version('s')") == "StoreStarting"
        assert say("store.append('s', one()).version") == "1"
        assert store.append("s", one()).version == 2
        assert db.get_store_status("a") is StoreStatus.RUNNING


# -- removals that were cut short


@pytest.fixture
def half_removed(db: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Store "a", whose removal was cut short between its event and the move."""
    db.create_store("a", trash_keep=60).append("s", one("First"))
    with monkeypatch.context() as patch:
        patch.setattr(trash.reconcile, "reconcile", lambda *_: None)
        db.remove_store("a")
    assert (data_dir / "stores" / "a").exists()
    return db


@pytest.mark.not_on(
    "cluster", reason="it changes parts of the engine, which a server has in its own process"
)
@pytest.mark.not_on(
    "processes",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
@pytest.mark.parametrize("target", [None, "b"])
def test_a_half_removed_store_can_be_recovered(half_removed: Any, target: Any) -> None:
    store = half_removed.recover_store("a", as_=target)
    assert types(store.read_all()) == ["First"]
    assert store.append("s", one()).version == 1


@pytest.mark.not_on(
    "cluster", reason="it changes parts of the engine, which a server has in its own process"
)
@pytest.mark.not_on(
    "processes",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
def test_a_store_can_be_recovered_under_the_id_of_a_half_removed_store(half_removed: Any) -> None:
    made(half_removed, "b", "Second")
    assert types(half_removed.recover_store("b", as_="a").read_all()) == ["Second"]
    assert types(half_removed.recover_store("a", as_="b").read_all()) == ["First"]


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
def test_a_half_removed_store_can_be_erased(half_removed: Any, data_dir: Path) -> None:
    half_removed.remove_store("a", purge=True)
    assert not (data_dir / "stores" / "a").exists()
    assert list((data_dir / "trash").iterdir()) == []
    assert half_removed.create_store("a").read_all().to_list() == []


@pytest.mark.not_on(
    "processes",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
def test_a_half_removed_store_expires(
    clock: Any, half_removed: Any, open_db: Any, data_dir: Path
) -> None:
    half_removed.close()
    clock.move(hours=1)
    db = open_db(data_dir, durability="os")
    assert life(db)[-1] == "StoreErased"
    assert not (data_dir / "stores" / "a").exists()
    assert list((data_dir / "trash").iterdir()) == []


# -- damage


@pytest.mark.not_on("replicated", reason="a lost copy is made again from the shared log")
@pytest.mark.parametrize("damage", ["garbage", "missing file", "missing folder"])
def test_a_damaged_store_is_removed_and_recovered_unchanged(
    open_db: Any, data_dir: Path, damage: str
) -> None:
    db = open_db(data_dir, durability="os")
    db.create_store("a").append("s", one())
    db.close()
    folder = data_dir / "stores" / "a"
    if damage == "missing folder":
        shutil.rmtree(folder)
    for path in list(folder.glob("*")):
        path.unlink() if damage == "missing file" else path.write_bytes(b"garbage" * 999)
    db = open_db(data_dir)
    db.remove_store("a")
    assert len(db.trash()) == 1
    store = db.recover_store("a")
    with pytest.raises(pyesdb.Fault):
        store.append("s", one())
    assert db.get_store_status("a") == "failed"
    db.remove_store("a", purge=True)
    assert not folder.exists()
    assert db.create_store("a").append("s", one()).position == 1
