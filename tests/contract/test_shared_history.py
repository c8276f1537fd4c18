"""A restored or copied store says which histories it continues, and claims no other event."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import Cursor, HistoryChanged, SharedHistory
from pyesdb.api import requests
from tests.support.contract.tools import new_events


def shared(info: pyesdb.StoreInfo, position: int) -> SharedHistory:
    return SharedHistory(info.incarnation, info.created, position, info.store_id)


def replace_store(db: Any, backup: Path) -> Any:
    db.remove_store("acme")
    return db.restore_backup(backup)


@pytest.fixture
def acme(db: Any) -> Any:
    store = db.create_store("acme")
    store.append("s", new_events(3))
    return store


@pytest.fixture
def backup(db: Any, acme: Any, tmp_path: Path) -> Path:
    """Has the events 1 to 3 of `acme`, and lacks 4 and 5."""
    db.backup_store("acme", tmp_path / "first.backup")
    acme.append("s", new_events(2))
    return tmp_path / "first.backup"


def test_a_restore_continues_its_source_up_to_the_backup(db: Any, acme: Any, backup: Path) -> None:
    first = acme.info()
    restored = replace_store(db, backup)
    restored.append("s", new_events(4))
    assert first.continues == ()
    assert restored.info().continues == db.list_stores()["acme"].continues == (shared(first, 3),)
    assert restored.info().continues[0].created.isoformat() == first.created.isoformat()
    assert restored.verify().ok


def test_the_record_covers_restores_in_a_row_and_is_cut_with_the_events(
    db: Any, acme: Any, backup: Path, tmp_path: Path
) -> None:
    first = acme.info()
    restored = replace_store(db, backup)
    restored.append("s", new_events(4))
    second = restored.info()
    db.backup_store("acme", tmp_path / "second.backup")
    third = db.restore_backup(tmp_path / "second.backup", as_="other").info()
    assert third.continues == (shared(first, 3), shared(second, 7))
    for as_of, positions in {2: (2, 2, 2), 5: (3, 5, 5), 99: (3, 7, 7)}.items():
        copy = db.copy_store("other", f"copy-{as_of}", as_of=as_of)
        assert copy.info().continues == tuple(
            map(shared, (first, second, third), positions, strict=True)
        )


def test_a_second_attempt_continues_the_first_only_where_both_agree(
    db: Any, acme: Any, backup: Path, tmp_path: Path
) -> None:
    first = acme.info()
    db.backup_store("acme", tmp_path / "later.backup")
    attempt = replace_store(db, backup)
    attempt.append("s", new_events(4))
    second = attempt.info()
    third = replace_store(db, tmp_path / "later.backup").info()
    assert third.continues == (shared(first, 5), shared(second, 3))


def test_an_unrelated_store_with_the_id_is_not_continued(db: Any, acme: Any, backup: Path) -> None:
    first = acme.info()
    db.remove_store("acme")
    assert db.create_store("acme").info().continues == ()
    assert replace_store(db, backup).info().continues == (shared(first, 3),)


def test_a_copy_of_selected_events_continues_nothing(db: Any, backup: Path) -> None:
    replace_store(db, backup)
    assert db.copy_store("acme", "part", select=pyesdb.select.stream("s")).info().continues == ()


def test_scavenged_positions_and_an_empty_store_are_shared_too(db: Any, acme: Any) -> None:
    acme.delete_stream("s")
    acme.scavenge()
    assert db.copy_store("acme", "copy").info().continues == (shared(acme.info(), 3),)
    empty = db.create_store("empty").info()
    assert db.copy_store("empty", "other").info().continues == (shared(empty, 0),)


@pytest.mark.parametrize("as_", [None, "other"])
def test_the_trash_keeps_the_record(db: Any, backup: Path, as_: str | None) -> None:
    before = replace_store(db, backup).info()
    db.remove_store("acme")
    after = db.recover_store("acme", as_=as_).info()
    assert (after.incarnation, after.continues) == (before.incarnation, before.continues)
    assert after.continues


def refusal(store: Any, cursor: Cursor) -> HistoryChanged:
    with pytest.raises(HistoryChanged) as raised, store.follow(after=cursor):
        pass
    return raised.value


def test_a_cursor_within_the_shared_history_gets_a_successor(
    db: Any, acme: Any, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(requests, "COMMON_INCARNATION_MAX", 0)  # in-process clusters begin at 1
    cursors = [event.cursor for event in acme.read("s")]
    restored = replace_store(db, backup)
    restored.append("s", new_events(4))
    for position in 1, 3:
        error = refusal(restored, cursors[position - 1])
        assert error.cursor == Cursor(restored.info().incarnation, position)
        assert f"continue after cursor {error.cursor}" in str(error)
        with restored.follow(after=error.cursor) as follower:
            assert follower.get(10).position == position + 1
    assert refusal(restored, cursors[3]).cursor is None
    assert refusal(restored, Cursor(db.store().info().incarnation, 1)).cursor is None
