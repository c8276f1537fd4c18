"""Workers of the latest release and of today share the checkpoints that summaries advance."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.projections import Projection
from tests.support.server.tools import serving
from tests.support.summaries import run_until_quiet
from tests.support.versions.fixtures import LATEST, Start
from tests.support.worker.harness import Harness

pytestmark = pytest.mark.slow
RELEASED = """
from pyesdb.projections import Projection
from pyesdb.worker import Worker
worker, positions = Worker({url!r}, prefix="t-"), []
projection = Projection("one", select=select.stream("s"))
projection.on("E")(lambda tx, event: positions.append(event.position))
worker.projection(projection, into={target!r})
worker.run_until_idle()
"""


def test_a_released_worker_continues_a_checkpoint_with_an_examined_head(
    start: Start, data_dir: Path, tmp_path: Path
) -> None:
    released, target, positions = start(LATEST), str(tmp_path / "read.db"), list[int]()
    projection = Projection("one", select=select.stream("s"))
    projection.on("E")(lambda _, event: positions.append(event.position))
    with pyesdb.open(data_dir) as db, serving(db, open_to_all=True) as server:
        store, rig = db.create_store("t-a"), Harness(db, server.url(), tmp_path, is_async=False)
        for position in 1, 3:
            store.append("s", NewEvent("E"))
            store.append("other", NewEvent("E"))
            released(RELEASED.format(url=server.url(), target=target))
            assert released("positions, worker.behind('one')") == ([position], [])
            worker = rig.worker()
            worker.projection(projection, into=target)
            worker.run_until_idle()  # it accepts the rows, whose handler has had another digest
            status = run_until_quiet(rig, worker)
            assert (positions, status.failures, status.losses) == ([], (), ())
            with closing(sqlite3.connect(target)) as model:
                [(losses,)] = model.execute("SELECT losses FROM pyesdb_checkpoint")
            assert "examined" in losses
