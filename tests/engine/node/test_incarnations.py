"""Cursors and tokens of one database do not fit a store of another one."""

import asyncio
import shutil
from pathlib import Path

import pytest

import pyesdb
from pyesdb import Cursor, HistoryChanged, NewEvent
from pyesdb.engine.node.catalog import incarnations
from pyesdb.operations import rebuild_catalog
from tests.support.earlier_catalogs import catalogs_beginning_after


@pytest.mark.parametrize("store_id", ["default", "acme"])
def test_cursors_and_tokens_of_one_database_are_refused_by_another(
    tmp_path: Path, store_id: str
) -> None:
    with pyesdb.open(tmp_path / "one") as one, pyesdb.open(tmp_path / "two") as two:
        stores = [db.create_store(store_id, exist_ok=True) for db in (one, two)]
        results = [store.append("s", NewEvent("E")) for store in stores]
        with pytest.raises(HistoryChanged):
            stores[1].follow(after=next(stores[0].read("s")).cursor)
        with pytest.raises(HistoryChanged):
            stores[1].read("s", at_least=results[0].token)


def test_two_rebuilds_of_a_catalog_assign_different_incarnations(tmp_path: Path) -> None:
    pyesdb.open(tmp_path / "one").close()
    shutil.rmtree(tmp_path / "one" / "stores" / "$system")
    shutil.copytree(tmp_path / "one", tmp_path / "two")
    found: set[int] = set()
    for name in ("one", "two"):
        rebuild_catalog(tmp_path / name)
        with pyesdb.open(tmp_path / name) as db:
            found.add(db.create_store("acme").info().incarnation)
    assert len(found) == 2


def test_incarnations_stay_exact_in_json_after_many_rebuilds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(incarnations, "randbelow", lambda limit: limit - 1)
    position = 0
    for _ in range(100):
        position = incarnations.random_start_position(position)
    assert position + 10**12 < 2**53


@pytest.mark.parametrize("store_id", ["default", "acme"])
@catalogs_beginning_after(0)
def test_a_store_restored_between_catalogs_that_begin_at_1_gets_a_new_history(
    tmp_path: Path, store_id: str
) -> None:
    """Both begin at position 1. A default store is created after the unused one is removed."""
    with pyesdb.open(tmp_path / "one") as one, pyesdb.open(tmp_path / "two") as two:
        if store_id == "default":
            one.save_template("one-more-event")
        source = one.create_store("acme")
        source.append("s", NewEvent("E"))
        one.backup_store("acme", tmp_path / "backup")
        restored = two.restore_backup(tmp_path / "backup", as_=store_id)
        with pytest.raises(HistoryChanged):
            restored.follow(after=next(source.read("s")).cursor)


def test_following_past_the_end_is_refused_for_a_cursor_but_not_for_a_position(
    tmp_path: Path,
) -> None:
    with pyesdb.open(tmp_path) as db:
        store = db.store()
        store.append("s", NewEvent("E"))
        last = next(store.read("s")).cursor
        past = Cursor(last.incarnation, 2)
        assert store.follow(after=last).get(0) is None
        assert store.follow(after=2).get(0) is None
        with pytest.raises(HistoryChanged, match="past the end"):
            store.follow(after=past)

    async def follow() -> None:
        async with await pyesdb.open_async(tmp_path) as db:
            await db.store().follow(after=past).get(0)

    with pytest.raises(HistoryChanged, match="past the end"):
        asyncio.run(follow())
