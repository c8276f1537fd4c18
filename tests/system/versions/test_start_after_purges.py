"""Earlier purges add no cost for each tenant to a worker's start, beyond the latest release's."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.server.access.rights import Identity
from tests.support.server.tools import Serving, serving
from tests.support.summaries import close_stores
from tests.support.versions.fixtures import LATEST, Process, Start
from tests.support.waiting import until

pytestmark = pytest.mark.slow
WORKER = Identity("worker", ("t-*",), frozenset({"read", "write"}))
EXTRA_CALLS_MAX = 50
DECLARE = """
import threading
from pyesdb.projections import Projection
from pyesdb.worker import Worker

visits = Projection("visits", auto_rebuild=True)
visits.setup(lambda tx: tx.execute("CREATE TABLE IF NOT EXISTS visits (shop TEXT)"))
visits.on("Joined")(lambda tx, event: tx.execute("INSERT INTO visits VALUES (?)", [event.store]))
visits.owns("visits", store="shop")
worker = Worker({url!r}, prefix="t-")
worker.projection(visits, into={path!r})
"""
RUN = "thread = threading.Thread(target=worker.run, daemon=True); thread.start()"
STOP = "worker.stop(); thread.join()"


def count_calls(server: Serving) -> int:
    return sum(calls.count for calls in server.app.service.shared.meter.combine().calls.values())


def measure_start(db: Any, server: Serving, process: Process, path: Path) -> tuple[int, list[str]]:
    """Return the calls of a start, and the stores that it has opened. It ends with a last purge."""
    process(DECLARE.format(url=server.url(), path=str(path)))
    db.create_store("t-zz").append("ada", NewEvent("Joined"))
    process("worker.run_until_idle(timeout=3000)")
    db.remove_store("t-zz", purge=True)
    close_stores(db)
    before = count_calls(server)
    process(RUN)
    until(lambda: process("worker.status().ready and not worker.status().busy"))
    until(lambda: process(f"'t-zz' not in visits.stores({str(path)!r})"))  # examined last
    process(STOP)
    return count_calls(server) - before, [store.store_id for store in node_of(db).open_stores.all()]


def test_a_start_opens_no_store_and_makes_few_more_calls(
    start: Start, data_dir: Path, tmp_path: Path
) -> None:
    with (
        pyesdb.open(data_dir, durability="os") as db,
        serving(db, authenticate=lambda _: WORKER) as server,
    ):
        for number in range(EXTRA_CALLS_MAX + 10):
            db.create_store(f"t-purged-{number}")
            db.remove_store(f"t-purged-{number}", purge=True)
            db.create_store(f"t-purged-{number}" if number % 2 else f"t-{number}").append(
                "ada", NewEvent("Joined")
            )
        released_calls, _ = measure_start(db, server, start(LATEST), tmp_path / "released.db")
        calls, opened = measure_start(db, server, start("today"), tmp_path / "today.db")
    assert opened == []
    assert 0 < calls <= released_calls + EXTRA_CALLS_MAX // 5
