"""Workers and servers of the latest release and of today serve one read model.

The released worker must neither cause a false loss, nor erase a true one.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.projections.fixtures import postgres  # noqa: F401  (a fixture)
from tests.support.versions.fixtures import LATEST, Process, Raised, Sources, Start
from tests.support.waiting import until
from tests.support.worker.processes import to_url
from tests.support.worker.reported import release_projections
from tests.support.worker.seeded.sites import ServerSite

pytestmark = pytest.mark.slow
STORES = "t-a", "t-b"
CATCH_UP = "app.worker().run_until_idle()"
todays_server = pytest.mark.parametrize("url", ["today"], indirect=True, ids="server-{}".format)


class Deployment:
    """A server, a read model, and a worker's process of each release."""

    def __init__(self, db: pyesdb.Database, into: str, old: Process, new: Process) -> None:
        self.db, self.into, self.old, self.new = db, into, old, new
        self.written: list[tuple[str, int]] = []
        """The store and the number of each event that the projection selects."""
        self._numbers = count()

    def append(self, *store_ids: str, stream: str = "s") -> None:
        for store_id in store_ids:
            number = next(self._numbers)
            self.db.store(store_id).append(stream, NewEvent("Counted", number))
            self.written.append((store_id, number))

    def scavenge(self, store_id: str, stream: str) -> None:
        store = self.db.store(store_id)
        store.append("other", NewEvent("Ignored"))  # a scavenge keeps the store's last event
        store.delete_stream(stream)
        release_projections(self.db, "tally")
        assert store.scavenge().events == 1

    def restore(self, store_id: str, backup: Path) -> None:
        self.db.remove_store(store_id, purge=True)
        self.db.restore_backup(backup)

    def execute(self, statement: str) -> list[Any]:
        if self.into.startswith("postgresql:"):
            import psycopg

            connection: Any = psycopg.connect(self.into, autocommit=True)
        else:
            connection = sqlite3.connect(self.into, isolation_level=None, timeout=60)
        with closing(connection):
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def rows(self) -> list[tuple[str, int]]:
        return self.execute("SELECT store, number FROM tally ORDER BY number")

    def behind(self) -> dict[str, str | None]:
        """The stores that a new process of today names, each with its loss."""
        return self.new("{lag.store_id: lag.loss for lag in app.worker().behind('tally')}")

    def check_exact(self) -> None:
        assert self.rows() == self.written
        assert self.behind() == {}


@pytest.fixture(scope="module", params=[LATEST, "today"], ids="server-{}".format)
def url(
    request: pytest.FixtureRequest, sources: Sources, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    site = ServerSite(tmp_path_factory.mktemp("server"))
    site.server.sources = sources(request.param)
    try:
        site.start()
        yield to_url(site.ports, site.admin_token)
    finally:
        site.server.kill()


@pytest.fixture(params=["sqlite", "postgres"])
def into(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    if request.param == "sqlite":
        return str(tmp_path / "read.db")
    server = request.getfixturevalue("postgres")
    return server.url(server.schema())


@pytest.fixture
def site(start: Start, url: str, into: str) -> Iterator[Deployment]:
    processes = start(LATEST), start("today")
    for process in processes:
        process(f"from tally import Tally; app = Tally({url!r}, {into!r}, {process.name!r})")
    with pyesdb.open(url, timeout=60) as db:
        for store_id in STORES:
            db.create_store(store_id)
        yield Deployment(db, into, *processes)
        for process in processes:
            process("app.stop()")
        for store_id in db.list_stores():
            if store_id.startswith("t-"):
                db.remove_store(store_id, purge=True)


@pytest.mark.parametrize("first", ["old", "new"])
def test_workers_that_take_turns_write_exact_rows_and_report_no_loss(
    site: Deployment, first: str
) -> None:
    """Each scavenge removes an event that only the previous worker has handled."""
    workers = [site.old, site.new] if first == "old" else [site.new, site.old]
    for turn, worker in enumerate(workers * 2):
        site.db.create_store(f"t-{turn}")
        site.append(*STORES, f"t-{turn}")
        site.append("t-a", stream=f"brief-{turn}")
        worker(CATCH_UP)
        site.check_exact()
        site.scavenge("t-a", f"brief-{turn}")
    for worker, other in workers, workers[::-1]:
        worker("app.worker().rebuild('tally', store_id='t-b')")
        site.append(*STORES)
        other(CATCH_UP)
        site.check_exact()


def test_workers_that_run_together_write_exact_rows_and_report_no_loss(site: Deployment) -> None:
    """Each worker is restarted once, so that the other one has certainly written rows."""

    def append_and_wait() -> None:
        for _ in range(20):
            site.append(*STORES)
        until(lambda: len(site.rows()) >= len(site.written))

    site.old(CATCH_UP)  # creates the table
    for worker in site.old, site.new:
        worker("app.start()")
    for worker in site.old, site.new:
        append_and_wait()
        worker("app.stop()")
        append_and_wait()
        worker("app.start()")
    append_and_wait()
    for worker in site.old, site.new:
        assert worker("[f.error for f in app.status().failures if 'locked' not in f.error]") == []
        worker("app.stop()")
    site.check_exact()
    writers = sorted(site.execute("SELECT DISTINCT worker FROM tally"))
    assert writers == [(site.old.name,), ("today",)]


def test_a_scavenged_event_stays_a_loss_while_the_released_worker_advances(
    site: Deployment,
) -> None:
    site.append(*STORES)
    site.old(CATCH_UP)
    site.append("t-a", stream="brief")
    site.written.pop()
    site.scavenge("t-a", "brief")
    for worker in site.new, site.old, site.new, site.old:
        site.append(*STORES)
        worker(CATCH_UP)
        assert site.rows() == site.written
        assert site.behind() == {"t-a": "scavenged"}
    assert site.new("app.worker().accept_loss('tally')") == ["t-a"]
    site.append(*STORES)
    site.old(CATCH_UP)
    site.check_exact()


@todays_server
def test_a_dropped_table_stays_a_loss_while_the_released_worker_advances(site: Deployment) -> None:
    site.append(*STORES)
    site.new(CATCH_UP)
    site.execute("DROP TABLE tally")
    for worker in site.new, site.old, site.new, site.old:
        site.append(*STORES)
        worker(CATCH_UP)
        assert site.rows() == site.written[len(STORES) :]
        assert site.behind() == dict.fromkeys(STORES, "table")
    site.new("app.worker().rebuild('tally', outdated=True)")
    site.check_exact()


@todays_server
def test_a_checkpoint_is_set_back_after_a_restore_that_lost_no_handled_event(
    site: Deployment, tmp_path: Path
) -> None:
    """The released worker continues, too, once a worker of today has served the store."""
    site.append(*STORES)
    site.new(CATCH_UP)
    site.db.backup_store("t-a", tmp_path / "backup")
    site.db.store("t-a").append("other", NewEvent("Ignored"))
    site.new(CATCH_UP)
    site.restore("t-a", tmp_path / "backup")
    for worker in site.new, site.old:
        site.append(*STORES)
        worker(CATCH_UP)
        site.check_exact()


@pytest.mark.parametrize("is_followed", [False, True], ids=["last", "followed"])
def test_a_checkpoint_that_the_released_worker_advanced_is_not_set_back_after_a_restore(
    site: Deployment, tmp_path: Path, *, is_followed: bool
) -> None:
    """The record of the last handled event names one in the backup, but the rows have a later one.

    If followed, a worker of today then advances the checkpoint past an event that it ignores.
    """
    site.append(*STORES)
    site.new(CATCH_UP)
    site.db.backup_store("t-a", tmp_path / "backup")
    site.append("t-a")
    site.old(CATCH_UP)
    if is_followed:
        site.db.store("t-a").append("other", NewEvent("Ignored"))
        site.new(CATCH_UP)
    site.restore("t-a", tmp_path / "backup")
    before = site.rows()
    site.written.pop()
    site.append("t-a", "t-a", "t-a")
    with pytest.raises(Raised, match=r"^HistoryChanged:"):
        site.new(CATCH_UP)
    assert (site.rows(), site.behind()) == (before, {"t-a": "history"})
    site.new("app.worker().rebuild('tally', outdated=True)")
    site.check_exact()


@todays_server
def test_no_event_is_skipped_while_a_released_worker_runs(site: Deployment) -> None:
    """Its next record of a loss would drop the skipped event from the status."""
    skip = "app.worker().skip('tally', store_id='t-a').position"
    site.old(CATCH_UP)
    site.db.store("t-a").append("s", NewEvent("Counted", {"not": "a number"}))
    with pytest.raises(Raised, match="HandlerFailed"):
        site.new(CATCH_UP)
    site.old("app.start()")
    until(lambda: site.old("len(app.status().failures)"))
    with pytest.raises(Raised, match=r"running worker .* 0\.7\.0 or older"):
        site.new(skip)
    site.old("app.stop()")
    with pytest.raises(Raised, match="HandlerFailed"):  # the released worker names no event
        site.new(CATCH_UP)
    assert site.new(skip) == 1
    site.append("t-a")
    site.new(CATCH_UP)
    assert site.rows() == site.written
