"""A transfer lacks its source's effect ids, so its first run needs the caller's consent."""

from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

import pyesdb
from pyesdb import NewEvent, select, to_command_id
from pyesdb.transfer import ImportResult, copy_events, export_events, import_events
from pyesdb.transfer.engine import BATCH
from tests.support.cli.fixtures import run_here
from tests.support.transfer.fixtures import Two

Move = Callable[..., ImportResult]
WEBHOOK = to_command_id("stripe:1")


def through_export(
    source: pyesdb.Store, target: pyesdb.Store, decisions: Any = None, **options: Any
) -> ImportResult:
    export_events(source, file := BytesIO(), **options)
    return import_events(target, BytesIO(file.getvalue()), decisions=decisions)


both_ways = pytest.mark.parametrize("move", [copy_events, through_export])


def pay(store: pyesdb.Store) -> bool:
    """Return True for a duplicate."""
    return store.append("payments", NewEvent("Paid"), command_id=WEBHOOK).duplicate


@both_ways
def test_the_first_transfer_needs_consent(two: Two, move: Move) -> None:
    source, target = two
    pay(source)
    source.append("orders", NewEvent("Ordered"))
    with pytest.raises(pyesdb.RequestError, match=r"effect ids.+decisions='leave'"):
        move(source, target)
    assert target.verify().entries == 0
    assert move(source, target, decisions="leave").events == 2
    assert not pay(target)


@both_ways
def test_a_selection_without_effects_is_accepted(two: Two, move: Move) -> None:
    source, target = two
    pay(source)
    source.append("orders", NewEvent("Ordered"))
    assert move(source, target, select=select.stream("orders")).events == 1


@both_ways
@pytest.mark.parametrize("version", [4, 7])
def test_a_random_id_that_ends_like_a_mark_is_accepted(two: Two, move: Move, version: int) -> None:
    """One of 43 stores with 100 million events has such an id."""
    source, target = two
    id_ = UUID(f"019a1b2c-3d4e-{version}f60-8172-8394effec71d")
    source.append("orders", NewEvent("Ordered", id=id_))
    assert move(source, target).events == 1


@both_ways
def test_an_effect_in_the_last_batch_stores_no_earlier_batch(two: Two, move: Move) -> None:
    source, target = two
    for _ in range(3):
        source.append("orders", [NewEvent("Ordered") for _ in range(BATCH)])
    pay(source)
    with pytest.raises(pyesdb.RequestError, match="effect ids"):
        move(source, target)
    assert target.verify().entries == 0


@both_ways
@pytest.mark.parametrize("after", [0, 1])
def test_an_effect_does_not_stop_a_nightly_copy(tmp_path: Path, move: Move, after: int) -> None:
    with pyesdb.open(tmp_path, durability="os") as db:
        db.create_store("a").append("orders", NewEvent("Ordered"))
        move(db.store("a"), db.create_store("b"))
        pay(db.store("a"))
    with pyesdb.open(tmp_path, durability="os") as db:
        result = move(db.store("a"), db.store("b"), after=after)
        assert (result.events, result.warnings) == (1, ())


@both_ways
def test_a_restored_backup_has_the_effect_ids(tmp_path: Path, move: Move) -> None:
    with pyesdb.open(tmp_path / "old") as old, pyesdb.open(tmp_path / "new") as new:
        source = old.create_store("a")
        pay(source)
        old.backup_store("a", tmp_path / "a.backup")
        target = new.restore_backup(tmp_path / "a.backup")
        assert pay(target)
        source.append("orders", NewEvent("Ordered"))
        assert move(source, target).events == 1


def test_the_command_names_its_own_option(two: Two, tmp_path: Path) -> None:
    source, _ = two
    pay(source)
    export_events(source, tmp_path / "a.jsonl")
    command = "import", str(tmp_path / "a.jsonl"), "--create", "--data", str(tmp_path / "other")
    assert "--decisions leave" in " ".join(run_here(*command).err.split())
    assert "1 event stored" in run_here(*command, "--decisions", "leave").out
