"""A set-back keeps the present settings, and the longer of two retention limits."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.clock import Clock


def back_up(db: Any, folder: Path, **settings: Any) -> Path:
    db.create_store("acme", **settings).append("s", NewEvent("E"))
    db.backup_store("acme", folder / "backup")
    return folder / "backup"


@pytest.mark.parametrize("is_removed", [False, True])
def test_quotas_tags_and_the_template_stay(db: Any, tmp_path: Path, *, is_removed: bool) -> None:
    db.save_template("free", max_streams=1)
    db.save_template("paid", max_streams=5)
    file = back_up(db, tmp_path, template="free", tags=["trial"], max_events=1)
    db.update_store("acme", template="paid", tags=["paying"], max_events=2)
    if is_removed:
        db.remove_store("acme")
    acme = db.restore_backup(file, replace=True)
    assert (acme.info().template, tuple(acme.info().config.tags)) == ("paid", ("paying",))
    acme.append("other", NewEvent("E"))
    with pytest.raises(pyesdb.LimitExceeded):
        acme.append("other", NewEvent("E"))


@pytest.mark.parametrize("name", ["max_age", "max_count"])
@pytest.mark.parametrize(
    ("then", "now", "kept"),
    [(900, 9000, 9000), (9000, 900, 9000), (None, 900, None), (900, None, None)],
)
def test_the_longer_retention_limit_applies(
    db: Any, tmp_path: Path, name: str, then: int | None, now: int | None, kept: int | None
) -> None:
    file = back_up(db, tmp_path, **({} if then is None else {name: then}))
    db.update_store("acme", **{name: now})
    assert getattr(db.restore_backup(file, replace=True).info().config, name) == kept


def test_an_old_max_age_hides_no_restored_event(clock: Clock, db: Any, tmp_path: Path) -> None:
    file = back_up(db, tmp_path, max_age=3600)
    db.update_store("acme", max_age=None)
    clock.move(hours=2)
    assert len(list(db.restore_backup(file, replace=True).read("s"))) == 1


def test_a_mistaken_limit_of_a_template_is_undone(clock: Clock, db: Any, tmp_path: Path) -> None:
    db.save_template("plan", max_streams=1)
    file = back_up(db, tmp_path, template="plan")
    db.save_template("plan", max_streams=5, max_age=60)
    clock.move(hours=2)
    acme = db.restore_backup(file, replace=True)
    assert len(list(acme.read("s"))) == 1
    db.save_template("plan", max_streams=9, max_age=60)
    assert (acme.info().template, acme.info().config.max_streams) == ("plan", 9)
    assert len(list(acme.read("s"))) == 1


def test_a_mistaken_count_of_a_template_is_undone(db: Any, tmp_path: Path) -> None:
    db.save_template("plan")
    file = back_up(db, tmp_path, template="plan")
    db.save_template("plan", max_count=1)
    acme = db.restore_backup(file, replace=True)
    acme.append("s", NewEvent("E"))
    assert (acme.info().template, len(list(acme.read("s")))) == ("plan", 2)
    assert acme.verify().ok
