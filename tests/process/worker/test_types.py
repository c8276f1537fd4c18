"""Handlers for event classes, at run time and for a type checker."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import EventTypes, NewEvent, select
from pyesdb.worker import TypedEvent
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


def test_a_bare_timedelta_acknowledges_with_one_warning(
    local: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    store, worker = local.db.create_store("t-1"), local.worker()
    worker.consumer("notes", select.everything)(lambda *_: timedelta(days=1))
    store.append("s", [NewEvent("E"), NewEvent("E")])
    worker.run_until_idle()
    assert (caplog.text.count("return Defer"), store.subscription_info("notes").deferred) == (1, 0)


APPLICATION = """
from datetime import timedelta
from pyesdb import AsyncStore, DeliveredEvent, Store, select
from pyesdb.worker import AsyncWorker, Defer, TypedEvent, Worker

class Issued:
    total: int = 0
class Paid: ...

@Worker().consumer("a", Issued)
def a(store: Store, event: TypedEvent[Issued]) -> Defer | None:
    print(event.body.total + event.attempt)
    print(event.body.cents)  # rejected
@Worker().consumer("b", Paid)  # rejected
def b(store: Store, event: TypedEvent[Issued]) -> None: ...
@AsyncWorker().consumer("c", (Issued, Paid))
async def c(store: AsyncStore, event: TypedEvent[Issued | Paid]) -> None: ...
@Worker().consumer("d", Issued)
def d(store: Store, event: DeliveredEvent) -> None: ...
@Worker().consumer("e", select.everything)  # rejected
def e(store: Store, event: DeliveredEvent) -> timedelta | None: ...
@AsyncWorker().consumer("f", Issued)  # rejected
async def f(store: AsyncStore, event: DeliveredEvent) -> timedelta | None: ...
"""


@pytest.mark.slow
def test_a_type_checker_rejects_wrong_handlers(tmp_path: Path) -> None:
    pytest.importorskip("basedpyright")
    (tmp_path / "application.py").write_text(APPLICATION)
    (tmp_path / "pyrightconfig.json").write_text('{"typeCheckingMode": "standard"}')
    command = [sys.executable, "-m", "basedpyright", "--outputjson", "--pythonpath", sys.executable]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False).stdout
    lines = {
        problem["range"]["start"]["line"] for problem in json.loads(output)["generalDiagnostics"]
    }
    assert lines == {n for n, line in enumerate(APPLICATION.split("\n")) if "rejected" in line}
