"""Writes read-models/RELEASE.tar.xz with the code of that release. No test runs it.

    PYTHONPATH=SOURCES python tests/support/golden/read_models.py RELEASE POSTGRES_URL

SOURCES is the release's folder `src`, and the PostgreSQL server is a temporary one. The archive has
a directory of stores, and the read models that follow them: each as a SQLite file and as a dump of
PostgreSQL. Every checkpoint is `PENDING` selected events before its store's head.
"""

import importlib.util
import inspect
import os
import socket
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Generator
from contextlib import ExitStack, chdir, contextmanager, suppress
from pathlib import Path
from typing import Any

import pyesdb
from pyesdb.projections import Projection

FOLDER = Path(__file__).resolve().with_name("read-models")
SCHEMA = "golden_schema"
"""The schema of the dumps."""
STORES = {"one": ["solo"], "many": ["t-a", "t-b"], "django": ["t-a", "t-b"]}
"""The stores of each read model. A projector has written the first, and a worker the others."""
FAILED_STORE = "t-b"
"""Its handler has failed in the last run."""
PROJECTED, PENDING = 3, 2
TABLE = "CREATE TABLE IF NOT EXISTS tally (store TEXT, number INTEGER, writer TEXT)"
"""It has no key, so an event that is handled twice shows. `writer` shows a rebuild."""


def declare(writer: str, version: int = 0, *, fails: bool = False) -> Projection:
    """The projection inserts a row for each event of the type "Counted"."""
    tally = Projection("tally", version=version) if version else Projection("tally")

    @tally.setup
    def create_table(tx: Any) -> None:
        tx.cursor().execute(TABLE)

    def clear(tx: Any, store_id: str) -> None:
        tx.cursor().execute(f"DELETE FROM tally WHERE store = '{store_id}'")

    if hasattr(tally, "owns"):
        tally.owns("tally", store="store", generated=["writer"])
    else:  # an earlier release writes its golden files
        tally.reset(clear)

    @tally.on("Counted")
    def insert(tx: Any, event: pyesdb.RecordedEvent) -> None:
        if fails:
            raise ValueError("a bug in the handler")
        values = f"'{event.store}', {event.json()}, '{writer}'"
        tx.cursor().execute(f"INSERT INTO tally VALUES ({values})")

    return tally


def append(store: pyesdb.Store, *numbers: int) -> None:
    for number in numbers:
        counted = pyesdb.NewEvent("Counted", number, metadata={"by": "ada"})
        store.append("s", [counted, pyesdb.NewEvent("Ignored")])


def _has_package(name: str) -> bool:
    return importlib.util.find_spec(f"pyesdb.{name}") is not None


def _project(db: pyesdb.Database, name: str, target: Any, *, fails: bool) -> None:
    has_versions = "version" in inspect.signature(Projection).parameters
    tally = declare("golden", 2 if has_versions else 0, fails=fails)
    if name == "one" or not _has_package("worker"):
        for store_id in STORES[name]:
            tally.catch_up(db.store(store_id), target)
        return
    from pyesdb.worker import Worker

    worker = Worker(db, prefix="t-")
    worker.projection(tally, into=target)
    worker.run_until_idle()


def _migrate_django(url: str) -> list[Any]:
    """Return Django's connections to SQLite and to PostgreSQL."""
    import django
    from django.conf import settings
    from django.core.management import call_command
    from django.db import connections
    from django.utils.connection import ConnectionProxy
    from psycopg.conninfo import conninfo_to_dict

    options = conninfo_to_dict(url)
    name = options.pop("dbname")
    databases = {
        "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.sqlite"},
        "postgres": {"ENGINE": "django.db.backends.postgresql", "NAME": name, "OPTIONS": options},
    }
    settings.configure(INSTALLED_APPS=["pyesdb.django"], DATABASES=databases, PYESDB="data")
    django.setup()
    for alias in databases:
        call_command("migrate", database=alias, verbosity=0)
    return [ConnectionProxy(connections, alias) for alias in databases]


@contextmanager
def _dumped_schema(server_url: str, name: str) -> Generator[str]:
    """Yield the address of an empty schema, and write its dump after the block."""
    import psycopg

    with psycopg.connect(server_url, autocommit=True) as connection:
        connection.execute(f"DROP DATABASE IF EXISTS golden_{name} WITH (FORCE)")
        connection.execute(f"CREATE DATABASE golden_{name}")
    url = f"{server_url}&dbname=golden_{name}&options=-csearch_path%3D{SCHEMA}"
    with psycopg.connect(url) as connection:
        connection.execute(f"CREATE SCHEMA {SCHEMA}")
    yield url
    dump = subprocess.check_output(["pg_dump", "--inserts", "--no-owner", url], text=True)
    noise = "--", "\\", "SET ", "SELECT pg_catalog.set_config", "CREATE SCHEMA"
    lines = [line for line in dump.splitlines() if line and not line.startswith(noise)]
    Path(f"{name}.sql").write_text("\n".join(lines) + "\n", "utf-8")


def _fill(targets: dict[str, list[Any]]) -> None:
    def project_all(*, fails: bool) -> None:
        for name, both in targets.items():
            for target in both:
                with suppress(*[pyesdb.PyesdbError] if fails else []):
                    _project(db, name, target, fails=fails)

    with pyesdb.open("data") as db:
        stores = [db.create_store(store_id) for store_id in (*STORES["one"], *STORES["many"])]
        for store in stores:
            append(store, *range(PROJECTED))
            if hasattr(store, "erase_person"):  # the checkpoint then has the time of this erasure
                db.update_store(store.id, allow_redaction=True)
                store.redact(1, metadata={"by": None}, reason="golden")
        project_all(fails=False)
        pending = range(PROJECTED, PROJECTED + PENDING)
        append(db.store(FAILED_STORE), *pending)
        project_all(fails=True)
        for store in stores:
            if store.id != FAILED_STORE:
                append(store, *pending)


def _write_read_models(server_url: str) -> None:
    targets: dict[str, list[Any]] = {}
    with ExitStack() as stack:
        for name in "one", "many":
            url = stack.enter_context(_dumped_schema(server_url, name))
            targets[name] = [f"{name}.sqlite", url]
        if _has_package("django"):
            url = stack.enter_context(_dumped_schema(server_url, "django"))
            targets["django"] = _migrate_django(url)
            for connection in targets["django"]:
                stack.callback(connection.close)
        _fill(targets)


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def main(release: str, server_url: str) -> None:
    # checkpoints and the audit log name the machine and the user
    socket.gethostname = lambda: "host"
    os.uname = lambda: os.uname_result(["Linux", "host", "", "", ""])
    os.environ["LOGNAME"] = "user"
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        _write_read_models(server_url)
        with tarfile.open(FOLDER / f"{release}.tar.xz", "x:xz") as tar:
            for name in sorted(os.listdir()):
                tar.add(name, filter=_anonymous)


if __name__ == "__main__":
    main(*sys.argv[1:])
