"""`erase_person` returns only when the bucket has it, and a repetition finishes it after a kill."""

import shutil
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.engine.node.backups import journals
from tests.support.contract.erasing import MARKER, found
from tests.support.crash.killed_steps import dying
from tests.support.shipping import files_in, texts_in

ADA: dict[str, Any] = {
    "person": "c1",
    "streams": ["customer-c1"],
    "fields": [{"type": "Issued", "person": "id", "personal": {"email": ""}}],
    "reason": "asked",
}
REMAINING = ["bob", *['{"id":"c1","email":""}'] * 70]


def fill(folder: Path) -> str:
    """Create a directory with a backup and unshipped events. Return the bucket's URL."""
    url = (folder / "bucket").as_uri()
    with pyesdb.open(folder / "data", durability="os") as db:
        store = db.create_store("x")
        operations.ship(db, url)
        store.append("customer-c1", NewEvent("Registered", MARKER.encode()))
        store.append("customer-c2", NewEvent("Registered", b"bob"))
        # A redaction of this many events needs two commands.
        store.append("a", [NewEvent("Issued", {"id": "c1", "email": MARKER}) for _ in range(70)])
    return url


def check_erased(folder: Path, url: str) -> None:
    assert not found(folder / "data")
    assert not any(window.gaps for window in operations.backup_windows(url))
    with pyesdb.open(":memory:") as target:
        operations.restore_store(target, "x", url=url)
        assert texts_in(target.store("x")) == REMAINING


def test_without_a_shipper_the_call_ships_and_leaves_no_gap(tmp_path: Path) -> None:
    url = fill(tmp_path)
    with pyesdb.open(tmp_path / "data") as db:
        (copy,) = db.store("x").erase_person(**ADA).copies
        assert "backup erase x" in copy
        assert not operations.backup_status(db).running
    check_erased(tmp_path, url)


@pytest.mark.parametrize("has_bucket", [False, True])
def test_the_result_says_that_an_earlier_folder_never_ages_out(
    tmp_path: Path, has_bucket: bool
) -> None:
    fill(tmp_path)
    with pyesdb.open(tmp_path / "data") as db:
        operations.stop_shipping(db)
        if has_bucket:
            operations.ship(db, (tmp_path / "new").as_uri())
        *current, earlier = db.store("x").erase_person(**ADA).copies
    assert "never ages out" in earlier
    assert len(current) == has_bucket


def test_a_copied_directory_neither_ships_nor_erases(tmp_path: Path) -> None:
    fill(tmp_path)
    before = files_in(tmp_path / "bucket")
    with pyesdb.open(shutil.copytree(tmp_path / "data", tmp_path / "copy")) as db:
        with pytest.raises(pyesdb.InvalidConfig, match="may be a copy"):
            db.store("x").erase_person(**ADA)
        assert db.store("x").exists("customer-c1")
        operations.stop_shipping(db)
        assert db.store("x").erase_person(**ADA).removed == 1
    assert files_in(tmp_path / "bucket") == before


def test_the_call_fails_while_the_bucket_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = fill(tmp_path)
    monkeypatch.setattr(journals, "WAIT_S", 0)
    (tmp_path / "bucket").rename(tmp_path / "unmounted")
    with pyesdb.open(tmp_path / "data") as db:
        with pytest.raises(pyesdb.Unavailable, match="The bucket does not have it"):
            db.store("x").erase_person(**ADA)
        monkeypatch.undo()
        (tmp_path / "unmounted").rename(tmp_path / "bucket")
        db.store("x").erase_person(**ADA)
    check_erased(tmp_path, url)


@pytest.mark.parametrize(
    "stride",
    [pytest.param(1999, marks=pytest.mark.slow), pytest.param(997, marks=pytest.mark.long)],
)
@pytest.mark.timeout(900)
def test_a_repetition_finishes_a_killed_erasure(tmp_path: Path, stride: int) -> None:
    folder = tmp_path / "site"
    places = [f"step:{stride * number}" for number in range(1, 1000)]
    progress: set[tuple[int, int]] = set()
    with dying(folder / "data", "erase person", places) as erase:
        while True:
            folder.mkdir()
            url = fill(folder)
            if erase() == "ended":
                break
            with pyesdb.open(folder / "data") as db:
                result = db.store("x").erase_person(**ADA)
                progress.add((result.redacted, result.removed))
                assert db.store("x").verify().ok
                assert list(db.audit(store_id="x"))[-1].type == "PersonErased"
            check_erased(folder, url)
            shutil.rmtree(folder)
    check_erased(folder, url)
    assert progress > {(70, 1), (0, 0)}  # killed before, during and after the changes
