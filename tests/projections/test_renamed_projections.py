"""A projection with `replaces` stops the old name, which would count each event again."""

from typing import Any

import pytest

import pyesdb
from pyesdb.projections import RebuildRefused
from tests.support.projections.kits import Kit
from tests.support.projections.owning import create, declare, on, place, work

DATABASES = on("sqlite", "psycopg")
TOTALS = "CREATE TABLE totals (shop TEXT PRIMARY KEY, n INTEGER)"
COUNT = "INSERT INTO totals VALUES (:shop, 1) ON CONFLICT (shop) DO UPDATE SET n = totals.n + 1"


def declare_totals(kit: Kit, name: str, **options: Any) -> Any:
    if name == "new":
        options.setdefault("replaces", "old")
    projection = declare(kit, COUNT, name=name, **options)
    projection.owns("totals", store="shop")
    return projection


def rename(kit: Kit) -> tuple[Any, Any]:
    old, new = declare_totals(kit, "old"), declare_totals(kit, "new")
    create(kit, TOTALS)
    place(kit, old, store_ids="s")
    assert work(kit, new) == []
    return old, new


@DATABASES
def test_the_old_name_stops_with_an_error_that_says_why(kit: Kit) -> None:
    old, new = rename(kit)
    place(kit, new, store_ids="s")
    with pytest.raises(pyesdb.ConflictError, match="'new' replaces it"):
        work(kit, old)
    with pytest.raises(pyesdb.ConflictError, match="has stopped"):
        kit.catch_up(old)
    assert "replaces='new'" in kit.status(old).error
    assert kit.rows("SELECT n FROM totals") == [(4,)]


@DATABASES
def test_a_running_projector_of_the_old_name_stops(kit: Kit) -> None:
    old = declare_totals(kit, "old")
    create(kit, TOTALS)
    place(kit, store_ids="s")
    with kit.running(old.projector(kit.store, kit.target)) as future:
        old.wait_for(kit.store, kit.target, 2, timeout=60)
        assert work(kit, declare_totals(kit, "new")) == []
        place(kit, store_ids="s")
        kit.until(lambda: future.done() or kit.rows("SELECT n FROM totals") != [(2,)])
        assert kit.rows("SELECT n FROM totals") == [(2,)]
        assert "has stopped" in str(future.exception())


@DATABASES
@pytest.mark.parametrize("way", ["worker", "catch_up", "rebuild"])
def test_a_second_owner_is_refused(kit: Kit, way: str) -> None:
    create(kit, TOTALS)
    place(kit, old := declare_totals(kit, "old"), store_ids="s")
    second = declare_totals(kit, "second")
    with pytest.raises(RebuildRefused, match="pass replaces='old'"):
        work(kit, second) if way == "worker" else getattr(kit, way)(second)
    place(kit, old, store_ids="s")
    assert (kit.status(old).error, kit.rows("SELECT n FROM totals")) == (None, [(4,)])


@pytest.mark.parametrize("later", [{"replaces": None}, {"name": "newest", "replaces": "new"}])
def test_a_store_that_was_empty_during_a_rename_is_served_later(lite: Kit, later: Any) -> None:
    create(lite, TOTALS)
    place(lite, store_ids="s2")
    for version in 1, 2:  # the rebuild makes the old name an owner of the empty store's rows
        old = declare_totals(lite, "old", version=version)
        assert work(lite, old) == []
    assert work(lite, declare_totals(lite, "new")) == []
    current = declare_totals(lite, **{"name": "new"} | later)
    assert work(lite, current) == []
    place(lite, store_ids="s")
    assert work(lite, current) == []
    with pytest.raises(pyesdb.ConflictError, match="has stopped"):
        lite.catch_up(old)
    assert lite.rows("SELECT n FROM totals") == [(2,), (2,)]


def test_a_rebuild_does_not_stop_an_old_name_that_is_in_use_again(lite: Kit) -> None:
    def declare_new(**options: Any) -> Any:
        projection = declare(lite, COUNT.replace("totals", "other"), name="new", **options)
        projection.owns("other", store="shop")
        return projection

    old = declare_totals(lite, "old")
    create(lite, TOTALS, TOTALS.replace("totals", "other"))
    place(lite, old, store_ids="s")
    assert work(lite, declare_new(replaces="old")) == []
    old.rebuild(lite.store, lite.target)
    assert work(lite, declare_new(version=1)) == []
    place(lite, old, store_ids="s")
    assert lite.rows("SELECT n FROM totals") == [(4,)]


def test_a_worker_cannot_have_both_names(lite: Kit) -> None:
    with pytest.raises(pyesdb.RequestError, match="remove 'old' from the worker"):
        work(lite, declare_totals(lite, "old"), declare_totals(lite, "new"))


@pytest.mark.parametrize("replaces", ["new", "", 1, ["old", None], b"old"])
def test_replaces_takes_other_names(lite: Kit, replaces: Any) -> None:
    with pytest.raises(pyesdb.RequestError):
        declare_totals(lite, "new", replaces=replaces)


def test_forgetting_the_old_name_keeps_the_rows_of_the_new_one(lite: Kit) -> None:
    old, new = rename(lite)
    assert old.forget("s", lite.target)
    assert (old.stores(lite.target), lite.rows("SELECT n FROM totals")) == ([], [(2,)])
    assert lite.status(new).loss is None


def test_forgetting_the_new_name_gives_the_rows_up(lite: Kit) -> None:
    old, new = rename(lite)
    assert new.forget("s", lite.target)
    lite.change("INSERT INTO totals VALUES ('s', 1)")
    assert old.forget("s", lite.target)
    assert lite.rows("SELECT n FROM totals") == []


def test_a_first_rebuild_by_hand_stops_the_old_name(lite: Kit) -> None:
    create(lite, TOTALS)
    place(lite, old := declare_totals(lite, "old"), store_ids="s")
    lite.rebuild(declare_totals(lite, "new"))
    assert "has stopped" in lite.status(old).error


def test_going_back_to_the_old_name_stops_the_new_one(lite: Kit) -> None:
    old, new = rename(lite)
    with pytest.raises(RebuildRefused, match="pass replaces='new'"):
        lite.rebuild(old)
    lite.rebuild(old := declare_totals(lite, "old", replaces="new"))
    place(lite, old, store_ids="s")
    with pytest.raises(pyesdb.ConflictError, match="'old' replaces it"):
        work(lite, new)
    assert lite.rows("SELECT n FROM totals") == [(4,)]


def test_the_old_name_does_not_take_a_new_store_from_the_new_name(lite: Kit) -> None:
    old, new = declare_totals(lite, "old"), declare_totals(lite, "new")
    create(lite, TOTALS)
    place(lite, old, store_ids="s")
    place(lite, new, store_ids="s2")
    with pytest.raises(pyesdb.ConflictError, match="'new' replaces it"):
        work(lite, old)
    assert (work(lite, new), lite.rows("SELECT n FROM totals")) == ([], [(2,), (2,)])


def test_the_new_name_may_lack_the_events_that_the_old_name_lacked(lite: Kit) -> None:
    create(lite, TOTALS)
    lite.append("erased", 1, type="Placed")
    lite.store.delete_stream("erased")
    lite.store.scavenge()
    place(lite, declare_totals(lite, "old"), store_ids="s")
    assert work(lite, declare_totals(lite, "new")) == []


@on("psycopg")
def test_the_old_name_cannot_commit_a_batch_during_the_first_build(kit: Kit) -> None:
    free: list[Any] = []
    create(kit, TOTALS)
    kit.append("probe", 0, type="Probed")
    place(kit, declare_totals(kit, "old"), store_ids="s")
    new = declare_totals(kit, "new")
    query = "SELECT 1 FROM pyesdb_checkpoint FOR UPDATE SKIP LOCKED"
    new.on("Probed")(lambda *_: free.append(kit.rows(query)))
    assert work(kit, new) == []
    assert free[-1] == []


def test_a_higher_version_under_the_old_name_goes_back(lite: Kit) -> None:
    _, new = rename(lite)
    place(lite, new, store_ids="s s0 s2")
    assert work(lite, declare_totals(lite, "old", version=1, replaces="new")) == []
    assert lite.rows("SELECT n FROM totals ORDER BY shop") == [(4,), (2,), (2,)]
    assert "has stopped" in lite.status(new).error


@DATABASES
def test_the_old_release_does_not_take_a_new_store_after_going_back(kit: Kit) -> None:
    """Each name replaces the other."""
    _, new = rename(kit)
    back = declare_totals(kit, "old", version=1, replaces="new")
    place(kit, back)
    with pytest.raises(pyesdb.ConflictError, match="'old' replaces it"):
        kit.catch_up(new)
    with pytest.raises(pyesdb.ConflictError, match="'old' replaces it"):
        place(kit, new, store_ids="s2")
    assert work(kit, back) == []
    assert kit.rows("SELECT n FROM totals") == [(4,), (4,)]


@DATABASES
@pytest.mark.parametrize("goes_back", [False, True])
def test_a_purge_before_the_rename_has_reached_the_store(kit: Kit, goes_back: bool) -> None:
    if goes_back:
        rename(kit)
        successor = declare_totals(kit, "old", version=1, replaces="new")
    else:
        create(kit, TOTALS)
        place(kit, declare_totals(kit, "old"), store_ids="s")
        successor = declare_totals(kit, "new")
    kit.db.remove_store("s", purge=True)
    assert work(kit, successor) == []
    assert kit.rows("SELECT * FROM totals") == kit.rows("SELECT * FROM pyesdb_checkpoint") == []


def test_the_old_release_leaves_a_purge_to_the_name_that_has_gone_back(lite: Kit) -> None:
    _, new = rename(lite)
    place(lite, back := declare_totals(lite, "old", version=1, replaces="new"))
    assert not new.forget("s2", lite.target)
    assert back.stores(lite.target) == ["s", "s2"]


@pytest.mark.parametrize("way", ["worker", "catch_up"])
def test_going_back_rebuilds_a_store_that_was_set_back_meanwhile(lite: Kit, way: str) -> None:
    _, new = rename(lite)
    lite.db.backup_store("s", lite.folder / "backup")
    lite.store = lite.db.restore_backup(lite.folder / "backup", replace=True)
    place(lite, new, store_ids="s")
    back = declare_totals(lite, "old", version=1, replaces="new")
    work(lite, back) if way == "worker" else lite.catch_up(back)
    assert (lite.status(back).error, lite.rows("SELECT n FROM totals")) == (None, [(4,)])


def test_a_reader_waits_for_the_name_that_goes_back(lite: Kit) -> None:
    rename(lite)
    back = declare_totals(lite, "old", version=1, replaces="new")
    with pytest.raises(pyesdb.DeadlineExceeded):
        back.wait_for(lite.store, lite.target, 2, timeout=0)
