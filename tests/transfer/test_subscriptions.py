"""A transfer lacks its source's subscriptions, so its first run needs the caller's consent."""

from collections.abc import Callable
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.transfer import ImportResult, copy_events, export_events, import_events
from pyesdb.worker import Worker
from tests.support.cli.fixtures import run_here
from tests.support.transfer.fixtures import Two, fill

Move = Callable[..., ImportResult]


def through_export(
    source: pyesdb.Store, target: pyesdb.Store, subscriptions: Any = None, **options: Any
) -> ImportResult:
    export_events(source, file := BytesIO(), **options)
    return import_events(target, BytesIO(file.getvalue()), subscriptions=subscriptions)


both_ways = pytest.mark.parametrize("move", [copy_events, through_export])


@both_ways
@pytest.mark.parametrize("options", [{}, {"select": select.stream("s-1")}, {"after": 3}])
def test_the_first_transfer_needs_consent(two: Two, move: Move, options: dict[str, Any]) -> None:
    source, target = two
    fill(source)
    source.save_subscription("mail", select.everything)
    with pytest.raises(pyesdb.RequestError, match=r"'mail'.+subscriptions='leave'"):
        move(source, target, **options)
    assert target.verify().entries == 0
    assert move(source, target, subscriptions="leave", **options).events
    assert move(source, target, **options).events == 0


@both_ways
@pytest.mark.parametrize("after", [0, 10])
def test_a_new_consumer_does_not_stop_a_nightly_copy(
    tmp_path: Path, move: Move, after: int
) -> None:
    selection = select.stream("s-1")
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        fill(db.create_store("a"))
        move(db.store("a"), db.create_store("b"), select=selection)
        db.store("a").save_subscription("mail", select.everything)
        db.store("a").append("s-1", NewEvent("Later"))
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        assert move(db.store("a"), db.store("b"), select=selection, after=after).events == 1


@both_ways
def test_a_schedule_does_not_count(tmp_path: Path, move: Move) -> None:
    worker = Worker()
    worker.schedule("nightly", "@daily")(lambda *_: None)
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        fill(source := db.create_store("a"))
        worker.run_until_idle(db)
        assert source.subscriptions()
        assert move(source, db.create_store("b")).events == 10


@both_ways
def test_a_copy_of_the_store_has_its_subscriptions(tmp_path: Path, move: Move) -> None:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        fill(source := db.create_store("a"))
        source.save_subscription("mail", select.everything)
        copy = db.copy_store("a", "b", frozen=False)
        source.append("s-1", NewEvent("Later"))
        assert move(source, copy).events == 1


def test_another_choice_is_refused(two: Two) -> None:
    choice: Any = "keep"
    with pytest.raises(pyesdb.RequestError, match="must be 'leave'"):
        copy_events(*two, subscriptions=choice)


def test_the_command_names_its_own_option(two: Two, tmp_path: Path) -> None:
    source, _ = two
    fill(source)
    source.save_subscription("mail", select.everything)
    export_events(source, tmp_path / "a.jsonl")
    command = "import", str(tmp_path / "a.jsonl"), "--create", "--data", str(tmp_path / "other")
    assert "--subscriptions leave" in " ".join(run_here(*command).err.split())
    assert "10 events stored" in run_here(*command, "--subscriptions", "leave").out
