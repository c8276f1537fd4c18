"""The table of `judge`. For each row, the worker, `run`, `--status` and `wait_for` agree."""

import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, get_args, get_type_hints

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb.model.losses import to_status_text
from pyesdb.projections import (
    HandlersChanged,
    Projection,
    ProjectionGap,
    ProjectionSuperseded,
    RebuildRefused,
)
from pyesdb.projections.checkpoints.checkpoint import READ_ONE, to_row
from pyesdb.projections.one_store import check
from pyesdb.projections.transactions.checks import CheckpointChecks
from pyesdb.projections.transactions.origin import Origin
from pyesdb.projections.transactions.verdict import (
    Continue,
    Gap,
    Rebuild,
    RebuildReason,
    Stopped,
    StoreFacts,
    TakeOver,
    TryCode,
    judge,
)
from pyesdb.runtime.concurrency.blocking import finish
from pyesdb.worker import Worker
from tests.support.cli.fixtures import run_here
from tests.support.projections.kits import TABLE, UPSERT, Kit


class Calls:
    """The positions that handlers have got. A digest does not include this object's content."""

    def __init__(self) -> None:
        self.positions: list[int] = []


CALLS = Calls()


def count(tx: Any, event: Any) -> None:
    CALLS.positions.append(event.position)
    tx.execute(UPSERT, {"stream": event.stream, "store": event.store, "n": 1})


def refactored(tx: Any, event: Any) -> None:
    count(tx, event)


def count_twice(tx: Any, event: Any) -> None:
    count(tx, event)
    count(tx, event)


def release(name: str = "totals", handler: Any = count, also: str = "", **options: Any) -> Any:
    projection = Projection(name, **options)
    projection.setup(lambda tx: tx.execute(TABLE))
    projection.owns("totals", store="store")
    projection.on(*filter(None, ["Counted", also]))(handler)
    return projection


# -- the situations; each leaves event 1 in the store, and returns the release that comes next

Arrange = Callable[[Kit], Any]


def unprojected(kit: Kit) -> Any:
    kit.append("a", 1)
    return release()


def deployed(**options: Any) -> Arrange:
    def arrange(kit: Kit) -> Any:
        kit.append("a", 1)
        kit.append("b", 1, type="Skipped")
        kit.catch_up(release())
        return release(**options)

    return arrange


def edited(assignment: str, **options: Any) -> Arrange:
    def arrange(kit: Kit) -> Any:
        projection = deployed(**options)(kit)
        kit.change(f"UPDATE pyesdb_checkpoint SET {assignment}")
        return projection

    return arrange


def stopped_once(arrange: Arrange) -> Arrange:
    """Only a read of the store, or a check, finds these stops. The checkpoint then records them."""

    def arrange_and_stop(kit: Kit) -> Any:
        projection = arrange(kit)
        with pytest.raises(pyesdb.PyesdbError):
            kit.catch_up(projection)
        return projection

    return arrange_and_stop


def restored(*, loses_events: bool) -> Arrange:
    def arrange(kit: Kit) -> Any:
        projection = deployed()(kit)
        kit.db.backup_store("s", kit.folder / "backup")
        if loses_events:
            kit.append("a", 1)
            kit.catch_up(projection)
        kit.store = kit.db.restore_backup(kit.folder / "backup", replace=True)
        return projection

    return arrange


def redacted(kit: Kit) -> Any:
    projection = deployed()(kit)
    kit.db.update_store("s", allow_redaction=True)
    kit.store.redact(pyesdb.select.stream("a"), data={"n": 0}, reason="request 1")
    return projection


def refused(kit: Kit) -> Any:
    kit.append("a", 1)
    kit.append("gone", 1)
    kit.catch_up(release())
    kit.store.delete_stream("gone")
    kit.store.scavenge()
    kit.change(f"UPDATE pyesdb_checkpoint SET {MARK}")
    kit.catch_up(release())
    return release()


def loaded(kit: Kit) -> Any:
    kit.catch_up(release())
    kit.append("a", 1)
    kit.change("INSERT INTO totals VALUES ('a', 's', 3, 3)")  # with the test's two further events
    return release()


def renamed(**options: Any) -> Arrange:
    def arrange(kit: Kit) -> Any:
        projection = deployed(**options)(kit)
        kit.catch_up(release("sums", replaces="totals"))
        return projection

    return arrange


@dataclass(frozen=True)
class Row:
    arrange: Arrange
    verdict: type
    reason: str = ""
    replays: bool = False
    """Whether event 1 reaches a handler before the store continues."""
    error: type[Exception] | None = None
    """What stops the store."""
    has_loss: bool = False
    """Whether the store continues, but its status stays red."""


MARK = "losses = json_set(losses, '$.outdated', 'A table was emptied.')"
SETUP_FAILURE = "failure = json_object('kind', 'setup', 'error', 'Locked.', 'position', 2)"
OTHER_SELECTOR = pyesdb.select.event_type("Counted")
TABLE_OF_VERDICTS = {
    "nothing has changed": Row(deployed(), Continue),
    "a refused rebuild of the same code": Row(refused, Continue, has_loss=True),
    "no checkpoint": Row(unprojected, TakeOver, "new", replays=True),
    "a restore with all handled events": Row(restored(loses_events=False), TakeOver, "restored"),
    "a redaction": Row(redacted, TakeOver, "erasure", replays=True),
    "another selector": Row(deployed(select=OTHER_SELECTOR), TakeOver, "release"),
    "a failed setup": Row(edited(SETUP_FAILURE), TakeOver, "setup"),
    "a higher version": Row(deployed(version=1), Rebuild, "version", replays=True),
    "a higher version without auto_rebuild": Row(
        deployed(version=1, auto_rebuild=False), Rebuild, "version", error=RebuildRefused
    ),
    "a handler for a skipped event": Row(deployed(also="Skipped"), Rebuild, "gap", replays=True),
    "a mark": Row(edited(MARK), Rebuild, "marked", replays=True),
    "an unfinished reset": Row(edited("built = -1"), Rebuild, "marked", replays=True),
    "rows before the first batch": Row(loaded, Rebuild, "existing_rows", replays=True),
    "a name that goes back": Row(
        renamed(version=1, replaces="sums"), Rebuild, "returned", replays=True
    ),
    "a set-back": Row(restored(loses_events=True), Rebuild, "set_back", replays=True),
    "refactored handlers": Row(deployed(handler=refactored), TryCode, replays=True),
    "a lower version": Row(
        edited("version = 1, built = 1"), Stopped, "superseded", error=ProjectionSuperseded
    ),
    "another store with this id": Row(
        edited("created = '2001-01-01T00:00:00+00:00'"),
        Stopped,
        "history",
        error=pyesdb.HistoryChanged,
    ),
    "lost events": Row(
        stopped_once(edited("position = 3")), Stopped, "lost", error=pyesdb.HistoryChanged
    ),
    "a replaced name": Row(renamed(), Stopped, "replaced", error=pyesdb.ConflictError),
    "a skipped event without auto_rebuild": Row(
        deployed(also="Skipped", auto_rebuild=False), Stopped, "gap", error=ProjectionGap
    ),
    "handlers that give other rows": Row(
        stopped_once(deployed(handler=count_twice)), Stopped, "code", error=HandlersChanged
    ),
}


@pytest.fixture(autouse=True)
def no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(check, "CLOCK_TICK_S", 0.0)


def judge_stored(kit: Kit, projection: Any, row: Row) -> Any:
    """Judge the stored checkpoint, with every fact that a worker could find out."""
    checkpoint = None
    with closing(sqlite3.connect(kit.file)) as connection, suppress(sqlite3.OperationalError):
        values = connection.execute(READ_ONE, {"name": "totals", "store": "s"}).fetchone()
        checkpoint = to_row(values)
    origin = Origin(kit.store)
    facts = StoreFacts(finish(origin.history()), finish(origin.read_erasures()))
    if row.reason == "set_back":
        facts = replace(facts, replaced_history=checkpoint.history)
    elif checkpoint and checkpoint.history == facts.history:
        checks = CheckpointChecks(projection, "s")
        gap = finish(checks.find_gap(origin, checkpoint, 0, checkpoint.position, lambda: False))
        facts = replace(facts, gap=gap if isinstance(gap, Gap) else None, has_earlier_build=True)
    return judge(projection, checkpoint, facts)


def run_until(kit: Kit, projection: Any, position: int) -> None:
    def has_arrived() -> bool:
        with suppress(pyesdb.PyesdbError):
            projection.wait_for(kit.store, kit.target, position, timeout=0)
            return True
        return False

    with kit.running(projection.projector(kit.store, kit.target)) as future:
        kit.until(has_arrived, future)
    future.result()


def test_the_table_has_every_verdict() -> None:
    reasons = {
        Continue: [""],
        TakeOver: get_args(get_type_hints(TakeOver)["reason"]),
        Rebuild: get_args(RebuildReason.__value__),
        TryCode: [""],
        Stopped: get_args(get_type_hints(Stopped)["reason"]),
    }
    expected = {(verdict, reason) for verdict in reasons for reason in reasons[verdict]}
    assert {(row.verdict, row.reason) for row in TABLE_OF_VERDICTS.values()} == expected


@pytest.mark.parametrize("engine", ["worker", "run"])
@pytest.mark.parametrize("situation", TABLE_OF_VERDICTS)
def test_all_callers_follow_the_verdict(
    lite: Kit, monkeypatch: pytest.MonkeyPatch, situation: str, engine: str
) -> None:
    row = TABLE_OF_VERDICTS[situation]
    projection = row.arrange(lite)
    position = lite.append("a", 1, 1).position
    verdict = judge_stored(lite, projection, row)
    assert (type(verdict), getattr(verdict, "reason", "")) == (row.verdict, row.reason)

    worker = Worker(lite.db, prefix="s")
    worker.projection(projection, into=lite.target)
    monkeypatch.setattr(sys, "path", [*sys.path])  # the command extends it
    monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(worker=worker))
    expected = row.error
    if row.reason == "set_back" and engine == "run":  # only a worker can read the audit
        expected = pyesdb.HistoryChanged
    CALLS.positions.clear()
    error = None
    try:
        worker.run_until_idle() if engine == "worker" else run_until(lite, projection, position)
    except pyesdb.PyesdbError as raised:
        error = raised
    status = run_here("work", "shop:worker", "--status")

    if expected is None:
        assert error is None
        projection.wait_for(lite.store, lite.target, position, timeout=0)
        assert lite.totals()["a"] == (3, 3)
        assert (status.code != 0) == row.has_loss
        assert row.has_loss or (1 in CALLS.positions) == row.replays
        return
    assert type(error) is expected
    assert (CALLS.positions, status.code) == ([], 1)
    if isinstance(verdict, Stopped):
        assert str(error) == str(verdict.error)
    assert " ".join(to_status_text(error).split()) in " ".join((status.out + status.err).split())
    with pytest.raises(pyesdb.PyesdbError) as waited:
        projection.wait_for(lite.store, lite.target, position, timeout=0)
    texts = str(error), to_status_text(error)  # a stored error has the options of a status
    is_quoted = any(text in str(waited.value) for text in texts)
    # at these three, it waits for another release or a worker, and its timeout says so
    assert row.reason in ("superseded", "history", "set_back", "gap") or is_quoted
