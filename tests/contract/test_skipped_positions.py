"""A set-back uses no position again, and its gap is neither a scavenge nor a loss."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import AppendCondition, NewEvent, select

pytestmark = pytest.mark.restarted


def append(db: Any, *types: str) -> int:
    events = [NewEvent(name, tags=["shop"]) for name in types]
    return db.store("shop").append("ledger", events).position


def list_events(store: Any, after: int = 0) -> list[tuple[int, str]]:
    return [(event.position, event.type) for event in store.read_all(after=after)]


@pytest.fixture
def backup(db: Any, tmp_path: Path) -> Path:
    """A backup with the positions 1 and 2. The store has reached position 5 since."""
    db.create_store("shop").save_subscription("mails", select.everything)
    append(db, "A", "B")
    db.backup_store("shop", tmp_path / "shop.backup")
    append(db, "Undone", "Undone", "Undone")
    return tmp_path / "shop.backup"


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_saved_position_gets_the_new_events(db: Any, backup: Path, *, is_removed: bool) -> None:
    if is_removed:
        db.remove_store("shop")
        db.create_store("other")  # so the catalog does not show the two steps as one swap
    shop = db.restore_backup(backup, replace=True)
    append(db, "C", "D")
    for saved in 2, 3, 5:
        assert list_events(shop, saved) == [(6, "C"), (7, "D")]
        with shop.follow(after=saved) as follower:
            assert next(follower).type == "C"
    assert [event.version for event in shop.read("ledger")] == [0, 1, 2, 3]
    assert [event.type for event in shop.read_all(backwards=True)] == ["D", "C", "B", "A"]
    assert [event.type for event in shop.read_all(as_of=4)] == ["A", "B"]


def test_a_condition_from_before_the_set_back_sees_the_new_events(db: Any, backup: Path) -> None:
    shop = db.restore_backup(backup, replace=True)
    shop.append(
        None, NewEvent("C", tags=["shop"]), condition=AppendCondition(select.tags("shop"), after=2)
    )
    with pytest.raises(pyesdb.ConditionFailed):
        shop.append(None, NewEvent("D"), condition=AppendCondition(select.tags("shop"), after=5))


def test_a_condition_sees_the_events_that_a_later_backup_returns(db: Any, backup: Path) -> None:
    db.backup_store("shop", late := backup.with_name("late.backup"))
    head = db.restore_backup(backup, replace=True).read_all().head
    shop = db.restore_backup(late, replace=True)
    with pytest.raises(pyesdb.ConditionFailed):
        shop.append(None, NewEvent("C"), condition=AppendCondition(select.tags("shop"), after=head))


def test_the_gap_is_no_scavenge_and_no_damage(db: Any, backup: Path) -> None:
    shop = db.restore_backup(backup, replace=True)
    assert (shop.stats().position, shop.verify().problems) == (2, ())
    append(db, "C")
    stats = shop.stats()
    assert (stats.events, stats.position, stats.needs_rewrite) == (3, 6, False)
    assert shop.verify().problems == ()
    shop.remove_subscription("mails")  # or it would hold the scavenge
    shop.truncate_stream("ledger", before_version=1)
    assert shop.scavenge().events == 1
    assert (shop.stats().events, shop.verify().problems) == (2, ())


def test_a_consumer_passes_the_gap(db: Any, backup: Path) -> None:
    shop = db.restore_backup(backup, replace=True)
    append(db, "C")
    with shop.consume("mails") as consumer:
        events = [next(consumer) for _ in range(3)]
        consumer.ack(events)
    assert [event.position for event in events] == [1, 2, 6]
    assert shop.subscription_info("mails").lag == 0


def test_each_further_set_back_continues_after_the_last_head(db: Any, backup: Path) -> None:
    db.backup_store("shop", late := backup.with_name("late.backup"))
    db.restore_backup(backup, replace=True)
    assert append(db, "C") == 6
    db.backup_store("shop", with_gap := backup.with_name("gap.backup"))
    db.restore_backup(late, replace=True)  # undoes the first set-back
    assert append(db, "D") == 7
    assert [position for position, _ in list_events(db.store("shop"))] == [1, 2, 3, 4, 5, 7]
    shop = db.restore_backup(with_gap, replace=True)
    append(db, "E")
    assert list_events(shop) == [(1, "A"), (2, "B"), (6, "C"), (8, "E")]
    assert (shop.stats().events, shop.verify().problems) == (4, ())


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_second_set_back_before_any_append_keeps_the_gap(
    db: Any, backup: Path, *, is_removed: bool
) -> None:
    db.restore_backup(backup, replace=True)
    if is_removed:
        db.remove_store("shop")
        db.create_store("other")
    db.restore_backup(backup, replace=True)
    assert append(db, "C") == 6


def test_backups_and_copies_before_any_append_keep_the_gap(db: Any, backup: Path) -> None:
    db.restore_backup(backup, replace=True)
    db.backup_store("shop", pending := backup.with_name("pending.backup"))
    fork = db.copy_store("shop", "fork", as_of=1, frozen=False)
    db.remove_store("shop")
    for store, count in (fork, 2), (db.restore_backup(pending), 3):
        assert store.append("ledger", NewEvent("C")).position == 6
        assert (store.stats().events, store.verify().problems) == (count, ())
    db.restore_backup(pending, replace=True)
    assert append(db, "D") == 7


def test_a_followers_cursor_survives_a_second_set_back(db: Any, backup: Path) -> None:
    with db.restore_backup(backup, replace=True).follow(after=0) as follower:
        assert [next(follower).type for _ in range(2)] == ["A", "B"]
        assert follower.get(timeout=0) is None
        cursor = follower.cursor
    shop = db.restore_backup(backup, replace=True)
    append(db, "C")
    with pytest.raises(pyesdb.HistoryChanged) as caught, shop.follow(after=cursor) as follower:
        next(follower)
    assert caught.value.cursor is not None
    with shop.follow(after=caught.value.cursor) as follower:
        assert next(follower).type == "C"


def test_a_cursor_continues_only_within_the_shared_history(db: Any, backup: Path) -> None:
    incarnation = db.store("shop").info().incarnation
    shop = db.restore_backup(backup, replace=True)
    assert [shared.position for shared in shop.info().continues] == [2]
    for position, has_successor in (2, True), (3, False):
        cursor = pyesdb.Cursor(incarnation, position)
        with pytest.raises(pyesdb.HistoryChanged) as caught, shop.follow(after=cursor) as follower:
            next(follower)
        assert (caught.value.cursor is not None) == has_successor


@pytest.mark.parametrize(("as_of", "count"), [(1, 1), (2, 2), (4, 2), (5, 2), (6, 3)])
def test_a_copy_may_end_before_inside_or_after_the_gap(
    db: Any, backup: Path, as_of: int, count: int
) -> None:
    db.restore_backup(backup, replace=True)
    append(db, "C", "D")
    copy = db.copy_store("shop", "copy", as_of=as_of, frozen=False)
    assert copy.append("ledger", NewEvent("E")).position == as_of + 1
    assert (copy.stats().events, copy.verify().problems) == (count + 1, ())


def test_a_plain_restore_continues_after_its_backup(db: Any, backup: Path) -> None:
    other = db.restore_backup(backup, as_="other", replace=True, frozen=False)
    assert other.append("ledger", NewEvent("C")).position == 3
    db.remove_store("shop")
    db.restore_backup(backup)
    assert append(db, "C") == 3
