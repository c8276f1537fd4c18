"""Clean-up policies: which stores, what happens to them, what the audit says, who is left alone."""

from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.operations import CleanUp, clean_up
from pyesdb.operations import cleanup as module

DAY = timedelta(days=1)


@pytest.fixture
def aged(clock: Any, data_dir: Path) -> Any:
    """Stores old (40 days, idle), busy (40 days, written today), young (today)."""
    with pyesdb.open(data_dir, durability="os") as db:
        db.create_store("old", tags=["eu"]).append("s", NewEvent("E"))
        db.create_store("empty")
        busy = db.create_store("busy")
        clock.move(days=40)
        busy.append("s", NewEvent("E"))
        db.create_store("young")
        db.now = clock.now  # type: ignore[attr-defined]
        yield db


def ids(rows: list[Any]) -> list[str]:
    return [row.store_id for row in rows]


def test_a_dry_run_reports_and_changes_nothing(aged: Any) -> None:
    policy = CleanUp(action="remove", idle_for=30 * DAY)
    before = [e.position for e in aged.audit()]
    rows = clean_up(aged, policy, dry_run=True, now=aged.now)
    assert ids(rows) == ["empty", "old"]
    assert not any(row.done or row.error for row in rows)
    assert [e.position for e in aged.audit()] == before


def test_idle_stores_move_to_the_trash_and_can_be_recovered(aged: Any) -> None:
    rows = clean_up(aged, CleanUp(action="remove", idle_for=30 * DAY), now=aged.now)
    assert [(row.store_id, row.done, row.error) for row in rows] == [
        ("empty", True, ""),
        ("old", True, ""),
    ]
    assert list(aged.list_stores()) == ["busy", "default", "young"]
    assert sorted(ids(aged.trash())) == ["empty", "old"]
    store = aged.recover_store("old")
    aged.thaw_store("old")
    assert store.append("s", NewEvent("E"), expected=0).position == 2
    removed = [e for e in aged.audit(store_id="empty") if e.type == "StoreRemoved"]
    reasons = {e.metadata.get("reason") for e in removed}
    assert reasons == {"policy: remove what is idle for 30 days, 0:00:00"}


def test_freezing_skips_frozen_stores(aged: Any) -> None:
    policy = CleanUp(action="freeze", older_than=30 * DAY, keep=frozenset({"default"}))
    assert ids(clean_up(aged, policy, now=aged.now)) == ["busy", "empty", "old"]
    assert aged.get_store_status("busy") == "frozen"
    assert clean_up(aged, policy, now=aged.now) == []


def test_a_store_must_meet_all_conditions(aged: Any) -> None:
    both = CleanUp(action="remove", idle_for=30 * DAY, older_than=30 * DAY, tags=("eu",))
    assert ids(clean_up(aged, both, now=aged.now, dry_run=True)) == ["old"]
    prefix = CleanUp(action="remove", idle_for=30 * DAY, prefix="em")
    assert ids(clean_up(aged, prefix, now=aged.now, dry_run=True)) == ["empty"]
    kept = CleanUp(action="remove", idle_for=30 * DAY, keep=frozenset({"old"}))
    assert ids(clean_up(aged, kept, now=aged.now, dry_run=True)) == ["empty"]


def test_a_store_that_is_written_during_the_cleanup_is_not_removed(
    aged: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write between the look and the freeze: the second look sees it."""
    looked = module.read_write_time

    def late(db: Any, info: Any) -> Any:
        found = looked(db, info)
        if info.store_id == "old" and info.status == "running" and not writes:
            writes.append(db.store("old").append("s", NewEvent("Late")))
        return found

    writes: list[Any] = []
    monkeypatch.setattr(module, "read_write_time", late)
    rows = clean_up(aged, CleanUp(action="remove", idle_for=30 * DAY), now=aged.now)
    assert ids(rows) == ["empty"]
    assert len(writes) == 1
    assert aged.get_store_status("old") == "running"
    assert aged.store("old").append("s", NewEvent("E")).position == 3


def test_a_broken_store_is_reported_and_the_others_are_processed(aged: Any, data_dir: Path) -> None:
    aged.close()
    (data_dir / "stores" / "empty" / "store.db").unlink()
    with pyesdb.open(data_dir) as db:
        rows = clean_up(db, CleanUp(action="remove", idle_for=30 * DAY), now=aged.now)
        assert [(row.store_id, row.done) for row in rows] == [("empty", False), ("old", True)]
        assert "missing" in rows[0].error


@pytest.mark.parametrize(
    "wrong",
    [
        {"action": "burn", "idle_for": DAY},
        {"action": "remove"},
        {"action": "remove", "idle_for": timedelta(0)},
        {"action": "remove", "idle_for": 30},
    ],
)
def test_an_invalid_policy_is_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(pyesdb.InvalidConfig):
        CleanUp(**wrong)


@pytest.mark.parametrize("hide", ["truncate", "delete"])
def test_a_store_whose_recent_events_were_scavenged_is_not_idle(aged: Any, hide: str) -> None:
    """No event is left of what was written today: it is not idle since its creation."""
    busy = aged.store("busy")
    if hide == "truncate":
        busy.truncate_stream("s", before_version=1)
    else:
        busy.delete_stream("s")
    busy.scavenge()
    assert busy.stats().events == 0
    rows = clean_up(aged, CleanUp(action="remove", idle_for=30 * DAY), now=aged.now)
    assert ids(rows) == ["empty", "old"]


def test_a_frozen_store_that_was_thawed_and_written_to_stays(
    aged: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody thaws it after the first look, writes, and goes on."""
    looked, writes = module.read_write_time, []

    def late(db: Any, info: Any) -> Any:
        found = looked(db, info)
        if info.store_id == "old" and not writes:
            db.thaw_store("old")
            writes.append(db.store("old").append("s", NewEvent("Late")))
        return found

    aged.freeze_store("old")
    monkeypatch.setattr(module, "read_write_time", late)
    rows = clean_up(aged, CleanUp(action="remove", idle_for=30 * DAY), now=aged.now)
    assert ids(rows) == ["empty"]
    assert aged.get_store_status("old") == "running"


def test_an_idle_frozen_store_is_removed(aged: Any) -> None:
    aged.freeze_store("old")
    rows = clean_up(aged, CleanUp(action="remove", idle_for=30 * DAY), now=aged.now)
    assert [(row.store_id, row.done) for row in rows] == [("empty", True), ("old", True)]


def test_now_must_have_a_time_zone(aged: Any) -> None:
    with pytest.raises(pyesdb.RequestError, match="time zone"):
        clean_up(aged, CleanUp(action="freeze", older_than=DAY), now=aged.now.replace(tzinfo=None))


@pytest.mark.parametrize("listed", ["running", "frozen"])
@pytest.mark.parametrize("status", ["running", "frozen"])
@pytest.mark.parametrize("fails", [False, True])
def test_a_store_that_is_not_removed_keeps_its_latest_status(
    aged: Any, monkeypatch: pytest.MonkeyPatch, listed: str, status: str, fails: bool
) -> None:
    written_at = module.read_write_time

    def fail(*_: object) -> None:
        raise pyesdb.Unavailable

    def change_after_the_check(db: Any, info: Any) -> Any:
        monkeypatch.setattr(module, "read_write_time", fail if fails else written_at)
        written = written_at(db, info)
        db.thaw_store("old")
        db.store("old").append("s", NewEvent("Late"))
        if status == "frozen":
            db.freeze_store("old")
        return written

    if listed == "frozen":
        aged.freeze_store("old")
    monkeypatch.setattr(module, "read_write_time", change_after_the_check)
    clean_up(aged, CleanUp(action="remove", idle_for=30 * DAY, prefix="old"), now=aged.now)
    assert aged.get_store_status("old") == status
