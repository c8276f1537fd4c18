"""What an operator or a migration tool does to a read model, without PyESDB."""

import os
import shutil
import signal
import sqlite3
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks.contestants.peers import postgres as peer
from tests.support.worker.processes import wait_for


class Rows(NamedTuple):
    """The content of the two tables for one store."""

    entries: tuple[int, ...] = ()
    total: int = 0


def read_rows(target: Path | str) -> dict[str, Rows]:
    """Return the rows of each store. A missing table or file counts as empty."""
    entries: dict[str, list[int]] = {}
    for store_id, number in _read_table(target, "entries"):
        entries.setdefault(store_id, []).append(number)
    totals = dict(_read_table(target, "totals"))
    return {
        store_id: Rows(tuple(sorted(entries.get(store_id, ()))), totals.get(store_id, 0))
        for store_id in entries.keys() | totals.keys()
    }


def _read_table(target: Path | str, table: str) -> list[tuple[str, int]]:
    query = f"SELECT * FROM {table}"
    if isinstance(target, str):
        psycopg = peer.driver()
        with suppress(psycopg.errors.UndefinedTable), psycopg.connect(target) as connection:
            return connection.execute(query).fetchall()
    elif target.exists():
        with closing(sqlite3.connect(target, timeout=60)) as connection:
            if connection.execute(f"PRAGMA table_info({table})").fetchall():
                return connection.execute(query).fetchall()
    return []


def migrate(target: Path | str, statements: Sequence[str]) -> None:
    """Run the statements in one transaction. It is repeated after a deadlock with a worker."""
    script = f"{'; '.join(statements)}; COMMIT"
    if isinstance(target, Path):
        with closing(sqlite3.connect(target, timeout=60)) as connection:
            connection.executescript(f"BEGIN IMMEDIATE; {script}")
        return
    psycopg = peer.driver()
    while True:
        with suppress(psycopg.errors.DeadlockDetected), psycopg.connect(target) as connection:
            connection.execute(script)
            return


def copy_sqlite(source: Path, target: Path) -> None:
    """Use SQLite's backup API, which is safe at any time."""
    with (
        closing(sqlite3.connect(source, timeout=60)) as first,
        closing(sqlite3.connect(target, timeout=60)) as second,
    ):
        first.backup(second)


def wait_until_closed(paths: Sequence[Path]) -> None:
    """The manual allows replacing or removing only a file that no program has open."""

    def find_open() -> list[Path]:
        for path in paths:  # if two programs close a file at once, both leave its log
            _read_table(path, "totals")
        return [path for path in paths if Path(f"{path}-wal").exists()]

    wait_for(lambda: not find_open(), lambda: f"the workers do not close {find_open()}")


class ReplicatedPostgres:
    """A PostgreSQL server whose replica can take over its address."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._data = folder / "cluster" / "data"
        self._replica = self._data.with_name("replica")
        self._folder, self._stack = folder, stack
        self._server = stack.enter_context(peer.cluster(folder))
        where = f"host={self._server.host}&port={self._server.port}"
        self.url = f"postgresql://postgres@/postgres?{where}"

    def detach_replica(self) -> None:
        """Make a standby that receives no further commits."""
        program = self._server.programs / "pg_basebackup"
        command = [program, "-d", self.url, "-D", self._replica, "--checkpoint=fast", "--no-sync"]
        user = self._data.owner() if os.geteuid() == 0 else None
        subprocess.run(command, check=True, user=user, cwd="/")
        (self._replica / "standby.signal").touch()

    def fail_over(self) -> None:
        """Crash the primary, and promote the standby, which first refuses writes for a moment."""
        os.kill(self._server.pid, signal.SIGQUIT)
        wait_for(lambda: not (self._data / "postmaster.pid").exists(), lambda: "it still runs")
        shutil.rmtree(self._data)
        self._replica.rename(self._data)
        self._server = self._stack.enter_context(peer.running(self._folder, self._server.host))
        with peer.driver().connect(self.url) as connection:
            assert connection.execute("SELECT pg_promote()").fetchone() == (True,)


@contextmanager
def replicated_postgres() -> Iterator[ReplicatedPostgres]:
    """Root's server runs as another user, who may not enter pytest's folders."""
    root = os.environ.get("PYTEST_DEBUG_TEMPROOT")
    with tempfile.TemporaryDirectory(prefix="tests-pg-", dir=root) as folder, ExitStack() as stack:
        os.chmod(folder, 0o755)
        yield ReplicatedPostgres(Path(folder), stack)
