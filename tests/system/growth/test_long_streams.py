"""Deciders and transfers, in a store with a long stream whose events alternate with others."""

import io
from collections.abc import Iterator
from dataclasses import dataclass, make_dataclass
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import Append, Decider, EventTypes
from pyesdb.engine.machine import transaction
from pyesdb.transfer import copy_events, export_events, import_events
from tests.support.growth import Row, at_two_sizes
from tests.support.server.tools import serving


@dataclass
class Booked:
    cents: int


def evolve(total: int, event: Booked) -> int:
    return total + event.cents


LEDGER = Decider(initial=int, evolve=evolve, version=1)
FOR_EACH_EVENT = "steps", "statements", "lines"
"""A transfer must handle each event, but needs no commit and no call for it."""


class Bank:
    def __init__(self, db: pyesdb.Database, client: pyesdb.Database, size: int) -> None:
        self.db, self.remote, self.numbers = db, client.store(), count()
        self.deploy()
        for number in range(size):
            ledger = Append("ledger", [Booked(1)] * 4)  # so that both sizes exceed a first page
            self.store.append_many([ledger, Append(f"loan-{number}", [Booked(1)])])
        self.book()
        self.deploy()  # so that each later deploy deletes the snapshots of an earlier one
        self.book()

    def deploy(self) -> None:
        """Use the store with an event class that no earlier handle had."""
        types = EventTypes()
        types.add(Booked)
        types.add(make_dataclass(f"Unrelated{next(self.numbers)}", []))
        self.store = self.db.store(types=types)

    def book(self) -> None:
        self.store.handle(LEDGER, "ledger", lambda _: Booked(1), snapshot_every=2)

    def export(self) -> None:
        self.file = io.BytesIO()
        export_events(self.remote, self.file)
        self.file.seek(0)

    def create_target(self) -> None:
        self.export()
        self.target = self.db.create_store(f"target-{next(self.numbers)}")


def bank(folder: Path, size: int) -> Iterator[Bank]:
    with (
        pytest.MonkeyPatch.context() as patch,
        pyesdb.open(folder, durability="os") as db,
        serving(db, open_to_all=True) as server,
        pyesdb.open(server.url()) as client,
    ):
        patch.setattr(transaction, "RUN", 10)
        yield Bank(db, client, size)


banks = at_two_sizes(bank, 20)
TRANSFER: dict[str, Any] = {"prepare": Bank.create_target, "ignores": FOR_EACH_EVENT, "runs": 2}
ROWS = [
    Row("handle", Bank.book),
    Row("handle with a new event class", Bank.book, prepare=Bank.deploy),
    Row("export through a server", Bank.export, ignores=FOR_EACH_EVENT),
    Row("import", lambda b: import_events(b.target, b.file, source_id="bank"), **TRANSFER),
    Row("copy", lambda b: copy_events(b.db.store(), b.target), **TRANSFER),
]


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_work_does_not_grow_with_the_history(row: Row, banks: Any) -> None:
    row.check(banks)
