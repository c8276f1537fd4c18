"""The read models that any release has written continue from their checkpoints."""

import sqlite3
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.projections import Projection
from pyesdb.worker import Worker
from tests.support.golden import read_models
from tests.support.golden.read_models import FAILED_STORE, PENDING, PROJECTED, STORES
from tests.support.programs import library
from tests.support.projections.django_databases import django_connection
from tests.support.projections.fixtures import postgres  # noqa: F401  (a fixture)

RELEASES = sorted(path.name.removesuffix(".tar.xz") for path in read_models.FOLDER.iterdir())
WITH_VERSIONS, WITH_FAILURES, WITH_DJANGO, WITH_RECORDS = "0.2.0", "0.3.0", "0.5.0", "0.7.0"
"""The first releases that have them."""

pytestmark = [
    pytest.mark.parametrize("release", RELEASES),
    pytest.mark.parametrize("kind", ["sqlite", pytest.param("postgres", marks=pytest.mark.slow)]),
]

MIGRATE = """
import django
from django.conf import settings
from django.core.management import call_command

settings.configure(INSTALLED_APPS=["pyesdb.django"], DATABASES={{"default": {!r}}}, PYESDB={!r})
django.setup()
call_command("migrate")
"""


class Golden:
    """A copy of a release's stores, and of one of its read models."""

    def __init__(self, release: str, folder: Path, db: pyesdb.Database, server: Any) -> None:
        self.release = release
        self.folder = folder
        self.db = db
        self._server = server
        self.target: str | Path = ""
        self.store_ids: list[str] = []

    def load(self, name: str) -> None:
        self.store_ids = STORES[name]
        if self._server is None:
            self.target = self.folder / f"{name}.sqlite"
            return
        schema = self._server.schema()
        self.target = self._server.url(schema)
        dump = (self.folder / f"{name}.sql").read_text("utf-8")
        self.execute(dump.replace(read_models.SCHEMA, schema))

    def execute(self, statement: str) -> list[Any]:
        if isinstance(self.target, Path):
            connection = sqlite3.connect(self.target)
        else:
            connection = library("psycopg").connect(self.target, autocommit=True)
        with closing(connection):
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def declare(self) -> Projection:
        return read_models.declare("today", 2 if self.release >= WITH_VERSIONS else 0)

    def check_behind(self) -> None:
        """Readers report what the release has stored, and change nothing."""
        before = self.execute("SELECT * FROM pyesdb_checkpoint")
        tally = self.declare()
        assert tally.stores(self.target) == self.store_ids
        for store_id in self.store_ids:
            store = self.db.store(store_id)
            status = tally.status(store, self.target)
            assert (status.position, status.lag, status.loss) == (2 * PROJECTED, 2 * PENDING, None)
            assert status.built == (2 if self.release >= WITH_FAILURES else None)
            if store_id == FAILED_STORE and self.release >= WITH_FAILURES:
                assert "a bug in the handler" in str(status.error)
            else:
                assert status.error is None
            tally.wait_for(store, self.target, status.position, timeout=0)
        assert self.execute("SELECT * FROM pyesdb_checkpoint") == before

    def check_exact(self) -> None:
        """Each event has one row, and the release's rows were not written again."""
        writers = ["golden"] * PROJECTED + ["today"] * PENDING
        expected = [(store_id, *row) for store_id in self.store_ids for row in enumerate(writers)]
        assert self.execute("SELECT * FROM tally ORDER BY store, number") == expected
        for store_id in self.store_ids:
            status = self.declare().status(self.db.store(store_id), self.target)
            assert (status.lag, status.error, status.loss) == (0, None, None)

    def run_worker(self, into: Any) -> None:
        worker = Worker(self.db, prefix="t-")
        worker.projection(self.declare(), into=into)
        worker.run_until_idle()


@pytest.fixture
def golden(
    request: pytest.FixtureRequest, release: str, kind: str, tmp_path: Path
) -> Iterator[Golden]:
    server = request.getfixturevalue("postgres") if kind == "postgres" else None
    with tarfile.open(read_models.FOLDER / f"{release}.tar.xz") as tar:
        tar.extractall(tmp_path)
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        yield Golden(release, tmp_path, db, server)


def test_a_projector_continues_the_read_model_of_one_store(golden: Golden) -> None:
    golden.load("one")
    golden.check_behind()
    golden.declare().catch_up(golden.db.store("solo"), golden.target)
    golden.check_exact()


def test_a_worker_continues_the_read_model_of_many_stores(golden: Golden) -> None:
    golden.load("many")
    golden.check_behind()
    golden.run_worker(golden.target)
    golden.check_exact()


def test_the_record_of_a_stopped_projection_holds_a_scavenge(golden: Golden) -> None:
    store = golden.db.store("t-a")
    store.delete_stream("s")
    expected = ("tally",) if golden.release >= WITH_RECORDS else ()
    assert store.scavenge().held_by_projections == expected


@pytest.mark.slow
def test_a_django_project_migrates_and_continues_the_read_model(golden: Golden) -> None:
    """A project that has no migrations of the app yet adopts the table of a worker."""
    library("django")
    golden.load("django" if golden.release >= WITH_DJANGO else "many")
    golden.check_behind()
    query = "SELECT losses FROM pyesdb_checkpoint ORDER BY store"
    losses = golden.execute(query) if golden.release >= WITH_RECORDS else [(None,), (None,)]
    with django_connection(golden.target) as connection:
        program = MIGRATE.format(connection.settings_dict, str(golden.folder / "data"))
        subprocess.run([sys.executable, "-c", program], check=True)
        assert golden.execute(query) == losses
        golden.run_worker(connection)
    golden.check_exact()
