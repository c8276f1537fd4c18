"""After a restart of the server, a worker, its status and a scrape open no idle store."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import apsw
import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.model.calls.administration import SummarizeStores
from tests.support.growth import Row, at_two_sizes, counting
from tests.support.server.tools import serving
from tests.support.summaries import run_until_quiet, summarize
from tests.support.worker.harness import Harness, probe

pytestmark = pytest.mark.slow


def declare(rig: Harness) -> Any:
    worker = rig.worker()
    worker.consumer("notes", select.event_type("E"))(rig.note)
    worker.projection(rig.projection(), into=lambda _: rig.folder / "read.db")
    return worker


def restarted_server(folder: Path, size: int) -> Iterator[Any]:
    with pyesdb.open(folder, durability="os") as db, serving(db, open_to_all=True) as server:
        db.store().stats()
        for number in range(size):
            db.create_store(f"t-{number}").append("s", [NewEvent("E"), NewEvent("Other")])
        declare(Harness(db, server.url(), folder.parent, is_async=False)).run_until_idle(
            timeout=300
        )
    with pyesdb.open(folder) as db, serving(db, open_to_all=True) as server:
        yield SimpleNamespace(
            db=db, server=server, rig=Harness(db, server.url(), folder.parent, is_async=False)
        )


servers = at_two_sizes(restarted_server, 3)
ROWS = [Row("a summary", lambda site: summarize(site.db, "t-1")["t-1"], covers=(SummarizeStores,))]


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_work_does_not_grow_with_the_stores(row: Row, servers: Any) -> None:
    row.check(servers)


def start_a_worker(site: Any) -> None:
    status = run_until_quiet(site.rig, declare(site.rig))
    assert (status.stores, status.failures) == (30, ())


def read_the_status(site: Any) -> None:
    worker = declare(site.rig)
    assert worker.behind("notes") == worker.behind("counts") == []


def scrape(site: Any) -> None:
    assert 'pyesdb_store_events{store="t-29"} 2' in probe(site.server.port, "/metrics")[1]


@pytest.mark.parametrize("operation", [start_a_worker, read_the_status, scrape])
def test_no_idle_store_is_opened(
    operation: Any, servers: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened = set[str]()
    hooks = [*apsw.connection_hooks, lambda file: opened.add(Path(file.filename).parent.name)]
    monkeypatch.setattr(apsw, "connection_hooks", hooks)
    with counting() as counts:
        operation(servers[30])
    assert not {name for name in opened if name.startswith("t-")}
    assert counts["calls"] < 30
