"""Handlers for event classes, at run time and for a type checker."""

import json
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import EventTypes, NewEvent, select
from pyesdb.worker import Defer, TypedEvent, Worker
from tests.support.programs import library
from tests.support.worker import school
from tests.support.worker.harness import Harness


@dataclass
class Issued:
    total: int


@dataclass
class Paid:
    cents: int


def test_a_class_selects_all_of_its_names(local: Harness) -> None:
    types, issued, both = EventTypes(), list[Any](), list[Any]()
    types.add(Issued, name="issued"), types.add(Issued, name="billed"), types.add(Paid)
    worker = local.worker(types=types)
    worker.consumer("issued", Issued)(lambda _, event: issued.append(event.body))
    worker.consumer("both", (Issued, Paid))(lambda _, event: both.append(event.body))
    local.db.create_store("t-1")
    events = [Issued(1), NewEvent("billed", {"total": 2}), Paid(3), NewEvent("Issued")]
    local.db.store("t-1", types=types).append("s", events)
    worker.run_until_idle()
    assert (issued, both) == ([Issued(1), Issued(2)], [Issued(1), Issued(2), Paid(3)])
    assert TypedEvent[Issued] != TypedEvent[Paid]
    for owner, classes in (local.worker(), Paid), (worker, int), (worker, ("Paid",)), (worker, ()):
        with pytest.raises(pyesdb.RequestError):
            owner.consumer("other", classes)


@pytest.mark.parametrize("batch", [None, 10])
@pytest.mark.parametrize("until", [timedelta(days=1), Defer(datetime(2200, 1, 1, tzinfo=UTC))])
def test_a_returned_time_defers_the_event(local: Harness, until: Any, batch: int | None) -> None:
    store, worker = local.db.create_store("t-1"), local.worker()
    worker.consumer("notes", select.everything, batch=batch)(lambda *_: until)
    store.append("s", [NewEvent("E"), NewEvent("E")])
    worker.run_until_idle()
    assert store.subscription_info("notes").deferred == 2


@pytest.mark.parametrize("zone", [UTC, None])
def test_a_handler_may_return_the_time_of_its_effect(local: Harness, zone: Any) -> None:
    store, worker = local.db.create_store("t-1"), local.worker()
    times = [datetime(2020, 1, 1, tzinfo=zone)]
    worker.consumer("notes", select.everything)(lambda *_: times.pop())
    store.append("s", NewEvent("E"))
    worker.run_until_idle()
    info = store.subscription_info("notes")
    assert (times, info.deferred, info.lag) == ([], 0, 0)


def test_a_batch_handler_may_return_the_times_of_its_effects(local: Harness) -> None:
    def send(_: object, events: Any) -> Any:
        return [event.created for event in events]

    store, worker = local.db.create_store("t-1"), local.worker()
    store.append("s", [NewEvent("E"), NewEvent("E")])
    worker.consumer("notes", select.everything, batch=10)(send)
    worker.run_until_idle()
    assert (worker.behind("notes"), store.subscription_info("notes").deferred) == ([], 0)


@pytest.mark.parametrize("after", ["end", 5, 1_798_000_000])
def test_a_consumer_starts_only_at_the_beginning_or_at_a_time(local: Harness, after: Any) -> None:
    with pytest.raises(pyesdb.RequestError, match="pass a fixed time"):
        local.worker().consumer("notes", select.everything, after=after)


APPLICATION = """
from datetime import timedelta
from pyesdb import AsyncStore, DeliveredEvent, EventTypes, RecordedEvent, Store, select
from pyesdb.projections import Projection
from pyesdb.worker import AsyncWorker, Defer, TypedEvent, Worker

class Issued:
    total: int = 0
class Paid: ...

@Worker().consumer("a", Issued)
def a(store: Store, event: TypedEvent[Issued]) -> Defer | None:
    print(event.body.total + event.attempt)
    print(event.body.cents)  # rejected
    print(event.decode(Issued).total)
    return None
@Worker().consumer("b", Paid)  # rejected
def b(store: Store, event: TypedEvent[Issued]) -> None: ...
@AsyncWorker().consumer("c", (Issued, Paid))
async def c(store: AsyncStore, event: TypedEvent[Issued | Paid]) -> None: ...
@Worker().consumer("d", Issued)
def d(store: Store, event: DeliveredEvent) -> None: ...
@Worker().consumer("e", select.everything)  # rejected
def e(store: Store, event: DeliveredEvent) -> int | None: ...
@AsyncWorker().consumer("f", Issued)
async def f(store: AsyncStore, event: DeliveredEvent) -> timedelta | None: ...
@Worker().consumer("g", (Issued, Paid))  # rejected
def g(store: Store, event: TypedEvent[Issued]) -> None: ...
@Worker().consumer("h", select.event_type(Issued) & select.tags("t"))
def h(store: Store, event: TypedEvent[Issued]) -> None: ...
@Worker().consumer("i", (Issued, Paid, Issued, Paid, Issued))
def i(store: Store, event: TypedEvent[Issued | Paid]) -> None: ...
@Worker().consumer("j", Issued | Paid)
def j(store: Store, event: TypedEvent[Issued | Paid]) -> None: ...

@Worker().consumer("batch", (Issued, Paid), batch=9, parallel=2, max_retries=1)
def b1(store: Store, events: list[TypedEvent[Issued | Paid]]) -> None: ...
@Worker().consumer("batch", select.everything, batch=9)
def b2(store: Store, events: list[DeliveredEvent]) -> None: ...
@Worker().consumer("batch", Issued, batch=9)  # rejected
def b3(store: Store, event: TypedEvent[Issued]) -> None: ...
@Projection("p").on_batch(Issued, Paid)
def b4(tx: object, events: list[TypedEvent[Issued | Paid]]) -> None: ...
@Projection("p").on_batch(Paid)  # rejected
def b5(tx: object, events: list[TypedEvent[Issued]]) -> None: ...

@Projection("p").on(Issued)
def k(tx: object, event: TypedEvent[Issued]) -> None: ...
@Projection("p").on(Issued, Paid)  # rejected
def m(tx: object, event: TypedEvent[Issued]) -> None: ...
@Projection("p").on(Issued | Paid)
def n(tx: object, event: TypedEvent[Issued | Paid]) -> None: ...
@Projection("p").on(Issued, "Paid")
@Projection("p").on(Paid)
@Projection("p").on()
def o(tx: object, event: RecordedEvent) -> None: ...
EventTypes().add(Issued, tags=lambda event: [str(event.total)])
EventTypes().add(Issued, tags=lambda event: [str(event.cents)])  # rejected
"""


def pyright_lines(folder: Path) -> set[tuple[str, int]]:
    (folder / "pyrightconfig.json").write_text('{"typeCheckingMode": "strict"}')
    command = [sys.executable, "-m", "basedpyright", "--outputjson", "--pythonpath", sys.executable]
    output = subprocess.run(command, cwd=folder, capture_output=True, check=False).stdout
    problems = json.loads(output)["generalDiagnostics"]
    return {(Path(each["file"]).name, each["range"]["start"]["line"]) for each in problems}


def mypy_lines(folder: Path) -> set[tuple[str, int]]:
    command = [sys.executable, "-m", "mypy", "--strict", "--output", "json", "."]
    output = subprocess.run(command, cwd=folder, capture_output=True, check=False).stdout
    return {(each["file"], each["line"] - 1) for each in map(json.loads, output.splitlines())}


@pytest.mark.slow
@pytest.mark.parametrize(("tool", "check"), [("basedpyright", pyright_lines), ("mypy", mypy_lines)])
def test_a_strict_type_checker_rejects_only_wrong_handlers(
    tmp_path: Path, tool: str, check: Any
) -> None:
    library(tool)
    (tmp_path / "application.py").write_text(APPLICATION)
    shutil.copy(school.__file__, tmp_path)
    lines = enumerate(APPLICATION.split("\n"))
    assert check(tmp_path) == {("application.py", n) for n, line in lines if "rejected" in line}


def test_the_example_service_runs_its_consumers_and_its_projection(tmp_path: Path) -> None:
    with school.open_database(":memory:") as db:
        store = db.create_store("school")
        store.append(None, NewEvent("Joined", {"course": "art", "student": "old"}))
        assert [school.enroll(db, user, "art") for user in ("ada", "bob")] == [2, 2]
        school.worker.run_until_idle(db)
        assert school.add_note(db, "eve", "ada", "Paid.", if_match=0) == 2
        with pytest.raises(pyesdb.WrongExpectedVersion):
            school.add_note(db, "bob", "ada", "Late.", if_match=0)
        old, ada, *notes = store.read_all()
        assert (ada.tags, ada.metadata["user"]) == (("course:art", "student:ada"), "ada")
        origins = [note.metadata.get("causation_id") or note.metadata["user"] for note in notes]
        assert origins == [str(old.id), str(ada.id), "eve"]
        worker = Worker(db, prefix="school")
        worker.projection(school.roster, into=tmp_path / "roster.db")
        worker.run_until_idle()
    with closing(sqlite3.connect(tmp_path / "roster.db")) as model:
        assert model.execute("SELECT student FROM roster").fetchall() == [("old",), ("ada",)]
