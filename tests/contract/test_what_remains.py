"""What a restore and a scavenge leave unchanged, and the copies that a scavenge names."""

from pathlib import Path
from typing import Any

import pytest

from pyesdb import NewEvent
from tests.support.clock import Clock

SHARED = "shares events with store acme"


@pytest.fixture
def acme(db: Any) -> Any:
    store = db.create_store("acme", allow_redaction=True)
    store.append("s", NewEvent("Joined", {"name": "Ada"}))
    return store


def named_copies(caplog: pytest.LogCaptureFixture) -> list[str]:
    commands = [text.split("`")[1] for text in caplog.messages if SHARED in text]
    caplog.clear()
    return commands


@pytest.mark.parametrize("as_", ["audit", None])
@pytest.mark.parametrize("limit", ["store", "stream"])
def test_a_restore_hides_no_expired_event_before_its_limit_can_be_changed(
    clock: Clock, db: Any, acme: Any, tmp_path: Path, limit: str, as_: str | None
) -> None:
    if limit == "store":
        db.update_store("acme", max_age=3600)
    else:
        acme.set_stream_metadata("s", max_age=3600)
    db.backup_store("acme", backup := tmp_path / "backup")
    clock.move(hours=2)
    db.remove_store("acme")
    restored = db.restore_backup(backup, as_=as_)
    assert restored.stats().events == 1
    if limit == "store":
        db.update_store(restored.id, max_age=None)
    else:
        restored.set_stream_metadata("s", max_age=None)
    assert len(list(restored.read("s"))) == 1


def test_the_redaction_of_another_tenant_with_the_id_refuses_no_restore(
    db: Any, acme: Any, tmp_path: Path
) -> None:
    db.backup_store(acme.id, tmp_path / "backup")
    db.remove_store("acme", purge=True)
    successor = db.create_store("acme", allow_redaction=True)
    successor.append("s", NewEvent("Joined", {"name": "Bob"}))
    successor.redact(1, data={"name": "***"}, reason="ticket 8")
    (event,) = db.restore_backup(tmp_path / "backup", as_="former").read("s")
    assert event.json() == {"name": "Ada"}


def test_a_scavenge_names_each_copy_and_erases_none(
    db: Any, acme: Any, caplog: pytest.LogCaptureFixture
) -> None:
    db.create_store("unrelated")
    for source, copy in ("acme", "live"), ("live", "trashed"), ("acme", "purged"):
        db.copy_store(source, copy)
    db.remove_store("trashed")
    db.remove_store("purged", purge=True)
    remedies = ["pyesdb store remove live --purge", "pyesdb store erase trashed"]
    acme.scavenge()
    assert named_copies(caplog) == remedies
    assert db.store("live").stats().events == 1
    assert [removed.store_id for removed in db.trash()] == ["trashed"]


def test_many_copies_are_named_in_one_list(
    db: Any, acme: Any, caplog: pytest.LogCaptureFixture
) -> None:
    for number in range(10):
        db.copy_store("acme", f"copy-{number}")
    acme.scavenge()
    assert "also share events with acme: copy-8, copy-9." in caplog.text
    assert len(named_copies(caplog)) == 8


def test_only_emptying_the_trash_names_the_copies_of_an_earlier_tenant_with_the_id(
    db: Any, acme: Any, caplog: pytest.LogCaptureFixture
) -> None:
    db.copy_store(acme.id, "copy")
    db.remove_store("acme")
    db.create_store("acme").scavenge()
    assert named_copies(caplog) == []
    db.erase_from_trash("acme")
    assert named_copies(caplog) == ["pyesdb store remove copy --purge"]


def test_a_replaced_store_that_was_recovered_under_another_id_is_named(
    db: Any, acme: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    db.backup_store(acme.id, tmp_path / "backup")
    restored = db.restore_backup(tmp_path / "backup", replace=True)
    db.recover_store("acme", as_="undone")
    restored.scavenge()
    assert named_copies(caplog) == ["pyesdb store remove undone --purge"]
