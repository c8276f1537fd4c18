"""The record of a consumer's skipped events, beside a worker of 0.3.0."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.server.access.rights import Identity
from pyesdb.worker import Worker
from tests.support.server.tools import serving
from tests.support.versions.fixtures import Start

pytestmark = pytest.mark.slow
WORKER = Identity("worker", ("*",), frozenset({"read", "write"}))

RELEASED_WORKER = """
from dataclasses import make_dataclass
from pyesdb.worker import Worker

def run(target, *names):
    types, Issued, handled = EventTypes(), make_dataclass("Issued", []), []
    for name in names:
        types.add(Issued, name=name)
    worker = Worker(target, prefix="t-", types=types)
    worker.consumer("mails", Issued, max_retries=3)(lambda _, event: handled.append(event.position))
    worker.run_until_idle()
    return handled, worker.behind("mails")
"""


@dataclass
class Issued:
    pass


def test_a_released_worker_continues_and_keeps_the_record(start: Start, data_dir: Path) -> None:
    released, types = start("efccb35e"), pyesdb.EventTypes()
    released(RELEASED_WORKER)
    for name in "New", "Old":
        types.add(Issued, name=name)
    with pyesdb.open(data_dir) as db, serving(db, authenticate=lambda _: WORKER) as server:
        store, worker = db.create_store("t-1"), Worker(db, prefix="t-", types=types)
        worker.consumer("mails", Issued, max_retries=5)(lambda *_: None)
        store.append("s", [NewEvent("New"), NewEvent("Old")])
        assert released(f"run({server.url()!r}, 'Old')") == ([2], [])
        worker.run_until_idle()
        store.append("s", NewEvent("New"))
        assert released(f"run({server.url()!r}, 'New', 'Old')") == ([3], [])
        assert [entry.loss for entry in worker.behind("mails")] == ["skipped"]
