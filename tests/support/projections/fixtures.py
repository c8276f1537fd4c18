"""A kit of each kind; those on PostgreSQL need a server's programs, else they are skipped.

With `--require postgresql` that is a failure: so CI notices when they would not run.
"""

import importlib.util
import os
import signal
import tempfile
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from tests.support.options import absent
from tests.support.programs import library
from tests.support.projections.kits import DRIVERS, KINDS, OFTEN, RARELY, Kit, needs_postgres
from tests.support.waiting import until


class Server:
    """A cluster of this session, with a schema for each test."""

    def __init__(self, cluster: Any, folder: Path, stack: ExitStack) -> None:
        self._cluster, self._folder, self._stack = cluster, folder, stack
        self._numbers = count(1)
        self.log = folder / "log"

    def url(self, schema: str) -> str:
        where = f"postgres?host={self._cluster.host}&port={self._cluster.port}"
        return f"postgresql://postgres@/{where}&options=-csearch_path%3D{schema}"

    def schema(self) -> str:
        import psycopg

        name = f"test_{next(self._numbers)}"
        with psycopg.connect(self.url(name)) as connection:
            connection.execute(f"CREATE SCHEMA {name}")
        return name

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Shut the server down, and start it again after the block."""
        from benchmarks.contestants.peers import postgres as peer

        os.kill(self._cluster.pid, signal.SIGINT)
        until(lambda: not any(self._folder.glob("*/*/postmaster.pid")))
        try:
            yield
        finally:
            self._cluster = self._stack.enter_context(
                peer.running(self._folder, self._cluster.host)
            )


def require_postgres() -> None:
    from benchmarks.contestants.peers import postgres as peer

    if peer.version() is None:
        absent("postgresql", "PostgreSQL is not installed: apt-get install postgresql")
    if importlib.util.find_spec("psycopg") is None:
        absent("postgresql", "psycopg is not installed")


@contextmanager
def started_postgres(port: int | None = None) -> Iterator[Server]:
    """A new server on a Unix socket, or on this port of the loopback address."""
    from benchmarks.contestants.peers import postgres as peer
    from benchmarks.measuring.sides import Missing

    require_postgres()
    # not below pytest's directories: root's server runs as another user, who may not look there
    root = os.environ.get("PYTEST_DEBUG_TEMPROOT")
    with tempfile.TemporaryDirectory(prefix="tests-pg-", dir=root) as folder:
        os.chmod(folder, 0o755)
        try:
            with peer.cluster(Path(folder), port) as cluster, ExitStack() as stack:
                yield Server(cluster, Path(folder), stack)
        except Missing as error:
            absent("postgresql", str(error))


@pytest.fixture(scope="session")
def postgres() -> Iterator[Server]:
    with started_postgres() as server:
        yield server


def kit_of(kind: str, folder: Path, request: pytest.FixtureRequest) -> Kit:
    if "django" in kind:
        library("django")  # a skip inside `Kit` would leave its database open
    server = request.getfixturevalue("postgres") if needs_postgres(kind) else None
    runner = request.getfixturevalue("runner") if kind.startswith("async") else None
    request.getfixturevalue("used_directories").copy_to(folder / "data", "s")
    return Kit(kind, folder, runner, server)


def marked(kind: str, often: Collection[str] = OFTEN) -> Any:
    """A kind as a parameter, with the mark of its cost."""
    if kind in often:
        return pytest.param(kind)
    return pytest.param(kind, marks=pytest.mark.long if kind in RARELY else pytest.mark.slow)


@pytest.fixture(
    params=[
        marked(kind) if kind in DRIVERS else pytest.param(kind, marks=pytest.mark.long)
        for kind in KINDS
    ]
)
def kit(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Kit]:
    made = kit_of(request.param, tmp_path, request)
    yield made
    made.close()


@pytest.fixture
def lite(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Kit]:
    """The kit that needs nothing: for what does not depend on the kind."""
    made = kit_of("sqlite", tmp_path, request)
    yield made
    made.close()


@pytest.fixture(autouse=True)
def nothing_of_the_machine(unrecorded: None) -> None:
    """What is written here is not replayed at the end."""
