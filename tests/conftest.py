"""Fixtures for all tests: databases of each face, stores of each kind.

`face` is how the package is called: the synchronous half, or the asynchronous one driven through a
loop in a thread (tests/support/contract/faces.py). `store` is of each kind in KINDS, so a test
that takes it runs on all TARGETS. Nothing here waits for time.
"""

import gc
import os
import shutil
import signal
import sys
from collections.abc import Callable, Collection, Generator, Iterator
from contextlib import closing, suppress
from datetime import UTC, datetime
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest

from pyesdb.cli.preloading import preload
from pyesdb.platform import IS_WINDOWS
from pyesdb.platform.signals import HANGUP
from tests.support import targets, waiting
from tests.support.clock import Clock, SharedClock
from tests.support.compiling import (  # noqa: F401  (hooks)
    pytest_make_collect_report,
    pytest_restore_order,
)
from tests.support.machine.plugin import (  # noqa: F401  (a hook, and a fixture for every session)
    Recorder,
    pytest_runtest_teardown,
    replayed,
)
from tests.support.options import absent
from tests.support.replicated.nodes import replicate
from tests.support.restarted import (  # noqa: F401  (a fixture)
    ERASURE_AND_BACKUP,
    Restarting,
    Restarts,
    restart,
    used_directories,
)
from tests.support.targets import (
    CLUSTER,
    FACES,
    KINDS,
    LOCAL,
    PROCESSES,
    REMOTE,
    REPLICATED,
    TARGETS,
)

preload()  # a module that is first imported under a monkeypatch would keep the patched name

# `make test &` and `nohup make test` ignore these signals, in all child processes as well
for ignored in (signal.SIGINT, *HANGUP):
    if signal.getsignal(ignored) is signal.SIG_IGN:
        is_interrupt = ignored is signal.SIGINT
        signal.signal(ignored, signal.default_int_handler if is_interrupt else signal.SIG_DFL)


@pytest.fixture(scope="session")
def runner() -> Iterator[Any]:
    from tests.support.contract.faces import Runner

    running = Runner()
    yield running
    running.close()


@pytest.fixture
def unrecorded(replayed: Recorder) -> Iterator[None]:  # noqa: F811
    """For tests whose entries are not replayed: those with many events that do not test the state
    machine, and those that change one of its rules, which a replay would not do.
    """
    replayed.paused = True
    yield
    replayed.paused = False


@pytest.fixture
def no_quick_queries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Threads answer all queries of a server. For tests that count them there, and those that call
    the server in the middle of a query, which would wait for its own event loop.
    """
    monkeypatch.setattr("pyesdb.server.calls.queries.is_quick", lambda _: False)


MEMORY = Path("/dev/shm")
ROOM_BYTES = 4 << 30


def pytest_configure() -> None:
    """Keep files of tests in memory if there is enough space: an fsync of a busy disk takes longer
    than most tests. These tests do not cover power cuts, and kill -9 loses no file in memory.
    """
    targets.check_options()
    roomy = os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free > ROOM_BYTES
    if roomy and not IS_WINDOWS:
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", str(MEMORY))


@pytest.hookimpl(trylast=True)  # after the session's fixtures
def pytest_sessionfinish() -> None:
    """End the log servers that tests of clusters share.

    A later hook may never run, because pytest-xdist kills a finished worker that is slow to exit.
    """
    if nodes := sys.modules.get("tests.support.cluster.nodes"):
        nodes.at_the_end.close()


@pytest.hookimpl(tryfirst=True)  # before `-m` selects by marks
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Leave out the pairs of kind and face that are not targets, and mark the others."""
    items[:] = filter(targets.is_wanted, items)
    for item in items:
        targets.mark(item)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed and (values := waiting.mismatch[:]):
        report.sections.append(("the last wait", "saw {!r}, but expected {!r}".format(*values)))
    waiting.mismatch.clear()
    return report


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("encryption"):
        from pyesdb.engine.sqlite import cipher

        if not cipher.available():
            absent("encryption", "this apsw cannot encrypt: see `make encryption`")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the collected tests from the garbage collector, which would examine them in each run."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def face_named(name: str, request: pytest.FixtureRequest) -> Any:
    from tests.support.contract.faces import AsyncFace, SyncFace

    if name == "async":
        return AsyncFace(request.getfixturevalue("runner"))
    if name in CLUSTER:
        from tests.support.contract.clustered import ClusterFace, ElsewhereFace

        kind = ElsewhereFace if name == "cluster-elsewhere" else ClusterFace
        return kind(face_named("async" if name == "cluster-async" else "sync", request))
    if name in PROCESSES:
        from tests.support.contract.processes import ForwardedFace, ProcessesFace

        return (ProcessesFace if name == "processes" else ForwardedFace)(SyncFace())
    if name.startswith("remote"):
        from tests.support.contract.remote import RemoteFace

        local = "async" if name == "remote-async" else "sync"
        return RemoteFace(face_named(local, request))
    return SyncFace()


@pytest.fixture(params=FACES)
def face(request: pytest.FixtureRequest) -> Any:
    return face_named(request.param, request)


@pytest.fixture
def open_db(
    request: pytest.FixtureRequest, face: Any, data_dir: Path
) -> Iterator[Callable[..., Any]]:
    """Opens databases through the face under test, and closes them at the end."""
    if hasattr(request.node, "callspec") and request.node.callspec.params.get("face") in CLUSTER:
        from tests.support.purging import confirm_for_simulated_nodes

        confirm_for_simulated_nodes(request.getfixturevalue("monkeypatch"))
    opened: list[Any] = []

    def open_through(*args: Any, **kwargs: Any) -> Any:
        database = face.open(*args, **kwargs)
        opened.append(database)
        return database

    yield open_through
    for database in reversed(opened):
        with suppress(Exception):
            database.close()


def make_store(database: Any, kind: str, folder: Path) -> None:
    """Create an empty store named for its kind, and nothing else."""
    from pyesdb import NewEvent

    if kind == "copied":  # a fork from before its source's first event
        database.create_store("source").append("s", [NewEvent("E") for _ in range(3)])
        database.copy_store("source", kind, as_of=0)
        database.remove_store("source", purge=True, with_copies=False)
        return
    database.create_store(kind)
    if kind == "restored":
        database.backup_store(kind, folder / "backup")
        database.remove_store(kind, purge=True)
        database.restore_backup(folder / "backup")
    elif kind == "recovered":
        database.remove_store(kind)
        database.recover_store(kind)


@pytest.fixture(scope="session")
def templates(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    """A database with a store of a kind, to be copied, which is cheaper than creating one."""
    import pyesdb

    @cache
    def made(kind: str) -> Path:
        folder = tmp_path_factory.mktemp(kind)
        with pyesdb.open(folder / "data", durability="os") as database:
            if kind != "default":
                make_store(database, kind, folder)
        return folder / "data"

    return made


@pytest.fixture
def data_dir(tmp_path: Path) -> Iterator[Path]:
    """A path for a database; it is deleted after the test."""
    directory = tmp_path / "data"
    yield directory
    shutil.rmtree(directory, ignore_errors=True)


def own_store_id(face: Any) -> str:
    return getattr(face, "own_store_id", "created")


@pytest.fixture
def db(
    request: pytest.FixtureRequest,
    face: Any,
    open_db: Callable[..., Any],
    data_dir: Path,
    templates: Callable[[str], Path],
) -> Any:
    kind = own_store_id(face) if "own_store" in request.fixturenames else "default"
    params = request.node.callspec.params if hasattr(request.node, "callspec") else {}
    kind = params.get("store", kind)
    is_marked = request.node.get_closest_marker("restarted") is not None
    if kind == "restarted" or ("store" not in params and "restarted" in KINDS):
        return open_restarted(request, kind, methods=None)
    if is_marked and params.get("store", "default") == "default":
        return open_restarted(request, kind, ERASURE_AND_BACKUP)
    shutil.copytree(templates(kind), data_dir)
    data_dir.chmod(0o700)
    if params.get("store") == "replicated":
        replicate(request.getfixturevalue("monkeypatch"))
    if params.get("store") == "created":
        return open_db(data_dir, durability="os", config={"memory_budget_bytes": "10MB"})
    return open_db(data_dir, durability="os")


def open_restarted(
    request: pytest.FixtureRequest, store_id: str, methods: Collection[str] | None
) -> Any:
    """Open a database with a past. In this process, it also restarts; see `Restarts`."""
    directory = request.getfixturevalue("data_dir")
    request.getfixturevalue("used_directories").copy_to(directory, store_id)
    database = request.getfixturevalue("open_db")(directory, durability="os")
    face_name = request.node.callspec.params["face"]

    def restart_server() -> None:
        serving = request.getfixturevalue("face").serving[directory.resolve()]
        restart(serving.database, directory, serving.server)
        database.templates()  # waits until the client has reconnected

    if face_name in REMOTE:
        return Restarting(database, Restarts(restart_server, methods))
    if face_name in LOCAL and not REPLICATED:
        return Restarting(database, Restarts(partial(restart, database, directory), methods))
    return database


def store_of_kind(database: Any, kind: str) -> Any:
    from tests.support.scale.tools import Idle

    found = database.store() if kind == "default" else database.store(kind)
    return Idle(found) if kind == "idle" else found


@pytest.fixture(params=KINDS)
def store(request: pytest.FixtureRequest, face: Any) -> Any:
    if needs_only_a_new_store(request, face):
        return request.getfixturevalue("new_store")(owner=1)
    return store_of_kind(request.getfixturevalue("db"), request.param)


@pytest.fixture
def own_store(request: pytest.FixtureRequest, face: Any) -> Any:
    """One created store, for behaviour that does not depend on the kind of store."""
    if needs_only_a_new_store(request, face):
        return request.getfixturevalue("new_store")(owner=2)
    return request.getfixturevalue("db").store(own_store_id(face))


def needs_only_a_new_store(request: pytest.FixtureRequest, face: Any) -> bool:
    """True if a test can share a server with several processes, which is expensive to start."""
    return hasattr(face, "query") and not {"data_dir", "clock"} & {*request.fixturenames}


@pytest.fixture(scope="session")
def kept_server() -> Iterator[Any]:
    from tests.support.contract.processes import Serving

    with closing(Serving(":memory:", {"durability": "os"})) as server:
        yield server


@pytest.fixture
def new_store(face: Any, kept_server: Any) -> Iterator[Callable[..., Any]]:
    """Creates a store in `kept_server`, with an id that the process `owner` owns."""
    import pyesdb
    from tests.support.contract.processes import new_store_id

    with pyesdb.open(kept_server.url + face.query) as database:
        yield lambda owner: database.create_store(new_store_id(owner))


@pytest.fixture(scope="module", params=TARGETS, ids="-".join)
def kept_store(
    request: pytest.FixtureRequest,
    tmp_path_factory: pytest.TempPathFactory,
    templates: Callable[[str], Path],
) -> Iterator[Any]:
    """One store, on every target, for all tests of a module that only read or expect a refusal."""
    kind, name = request.param
    directory = tmp_path_factory.mktemp("kept") / "data"
    if kind == "restarted":
        request.getfixturevalue("used_directories").copy_to(directory, kind)
    else:
        shutil.copytree(templates(kind), directory)
    with pytest.MonkeyPatch.context() as patch:
        if kind == "replicated":
            replicate(patch)
        opened = face_named(name, request).open(directory, durability="os")
    with opened as database:
        yield store_of_kind(database, kind)


@pytest.fixture(scope="module", params=FACES)
def kept_own(
    request: pytest.FixtureRequest,
    tmp_path_factory: pytest.TempPathFactory,
    templates: Callable[[str], Path],
) -> Iterator[Any]:
    """As `kept_store`, on a created store only."""
    directory = tmp_path_factory.mktemp("kept") / "data"
    face = face_named(request.param, request)
    shutil.copytree(templates(own_store_id(face)), directory)
    with face.open(directory, durability="os") as database:
        yield database.store(own_store_id(face))


@pytest.fixture
def clock() -> Iterator[Clock]:
    """A frozen clock for every database of this process; ask for it before `db`."""
    from pyesdb.runtime.telemetry.clock import set_source

    frozen = SharedClock(datetime(2100, 1, 1, tzinfo=UTC))
    set_source(frozen)
    yield frozen
    set_source(None)
    frozen.close()


@pytest.fixture(autouse=REPLICATED)
def all_replicated(monkeypatch: pytest.MonkeyPatch) -> None:
    from tests.support.purging import confirm_for_simulated_nodes

    replicate(monkeypatch)
    confirm_for_simulated_nodes(monkeypatch)


@pytest.fixture(autouse=True)
def no_outside_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith("PYESDB_"):
            monkeypatch.delenv(name)
