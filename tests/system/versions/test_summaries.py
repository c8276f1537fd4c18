"""Version 0.4.0 knows no summaries, and works with the same files and checkpoints."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.engine.node.summaries import files
from pyesdb.engine.node.summaries.reading import read_facts
from pyesdb.engine.store.reader import open_file
from pyesdb.projections import Projection
from tests.support.server.tools import serving
from tests.support.summaries import run_until_quiet
from tests.support.versions.fixtures import Start
from tests.support.worker.harness import Harness

pytestmark = pytest.mark.slow
WITHOUT_SUMMARIES = "11d2fca5"
RELEASED = """
from pyesdb.projections import Projection
from pyesdb.worker import Worker
worker, positions = Worker({url!r}, prefix="t-"), []
projection = Projection("one", select=select.stream("s"))
projection.on("E")(lambda tx, event: positions.append(event.position))
worker.projection(projection, into={target!r})
worker.run_until_idle()
"""


def test_a_write_of_the_release_outdates_a_summary_and_its_purge_removes_it(
    start: Start, data_dir: Path
) -> None:
    """A cluster node that is rolled back finds such files."""
    released, path = start(WITHOUT_SUMMARIES), data_dir / "stores" / "a" / "store.db"
    with_database = f"with pyesdb.open({str(data_dir)!r}) as db: "
    released(with_database + "db.create_store('a').append('s', NewEvent('E'))")
    assert (stamp := files.take_stamp(path))
    with open_file(path) as reader:
        assert files.save(path, stamp, facts := read_facts(reader, 1))
    assert files.load(path, files.read_stamp(path) or "") == facts
    released(with_database + "db.store('a').append('s', NewEvent('E'))")
    assert files.load(path, files.read_stamp(path) or stamp) is None
    released(with_database + "db.remove_store('a', purge=True)")
    assert not list(data_dir.rglob("summary"))


def test_a_released_worker_continues_a_checkpoint_with_an_examined_head(
    start: Start, data_dir: Path, tmp_path: Path
) -> None:
    released, target, positions = start(WITHOUT_SUMMARIES), str(tmp_path / "read.db"), list[int]()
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
            status = run_until_quiet(rig, worker)
            assert (positions, status.failures, status.losses) == ([], (), ())
            with closing(sqlite3.connect(target)) as model:
                [(losses,)] = model.execute("SELECT losses FROM pyesdb_checkpoint")
            assert "examined" in losses
