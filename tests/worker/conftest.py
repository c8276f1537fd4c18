"""`rig`: each half of the worker, on a directory and through a server in this process."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb.api.sync.database import backend_of
from pyesdb.server.access.rights import Identity
from pyesdb.worker import AsyncWorker, Worker
from tests.support.cli.fixtures import run_here
from tests.support.cluster.fixtures import cluster, program, served
from tests.support.options import chosen
from tests.support.restarted import Restarts, restart
from tests.support.server.tools import serving
from tests.support.versions.fixtures import sources
from tests.support.worker.harness import Harness
from tests.support.worker.seeded.sites import server_site

__all__ = ["cluster", "program", "served", "server_site", "sources"]


def identify(tenant: Identity, scope: Any) -> Identity:
    return Identity("test") if (b"authorization", b"Bearer test") in scope["headers"] else tenant


@pytest.fixture(
    params=[
        "threads-directory",
        pytest.param("tasks-server", marks=pytest.mark.slow),
        pytest.param("tasks-directory", marks=pytest.mark.long),
        pytest.param("threads-server", marks=pytest.mark.long),
    ]
)
def rig(request: pytest.FixtureRequest) -> Iterator[Harness]:
    with open_harness(request, request.param) as harness:
        yield harness


@pytest.fixture
def local(request: pytest.FixtureRequest) -> Iterator[Harness]:
    """For behaviour that depends neither on the half nor on the backend."""
    with open_harness(request, "threads-directory") as harness:
        yield harness


@contextmanager
def open_harness(request: pytest.FixtureRequest, setup: str) -> Iterator[Harness]:
    """The database has a past, and restarts with its server before the test's first worker runs."""
    data_dir, tmp_path = request.getfixturevalue("data_dir"), request.getfixturevalue("tmp_path")
    request.getfixturevalue("used_directories").copy_to(data_dir)
    with ExitStack() as stack:
        db = stack.enter_context(pyesdb.open(data_dir, durability="os"))
        target: Path | str = data_dir
        server = None
        if setup.endswith("server"):
            tenant = Identity("worker", ("t-*", "other"), frozenset({"read", "write"}))
            server = stack.enter_context(serving(db, authenticate=partial(identify, tenant)))
            target = server.url()
        harness = Harness(db, target, tmp_path, is_async=setup.startswith("tasks"))
        if isinstance(target, str) and chosen.processes > 1:  # only the owner's commits are fed
            harness.db = stack.enter_context(pyesdb.open(target.replace("//", "//test@")))
        restarts = Restarts(partial(restart, db, data_dir, server), methods=None)
        harness.before_run = partial(restarts.call, "run", lambda: None)
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        # A test that has called `node_of` may keep the node, or serve it.
        patch.setattr("pyesdb.embedded.database.backend_of", after(restarts.stop, backend_of))
        for name in "consume", "follow":  # a restart would end their iterators
            patch.setattr(pyesdb.Store, name, after(restarts.stop, getattr(pyesdb.Store, name)))
        for kind in Worker, AsyncWorker:
            patch.setattr(kind, "run_until_idle", after(harness.before_run, kind.run_until_idle))
        yield harness


def after(action: Callable[[], object], method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        action()
        return method(*args, **kwargs)

    return call


@pytest.fixture
def command(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """Runs `pyesdb work` for a worker object, in this process. `before` precedes `work`."""

    def run(worker: Any, *options: str, before: Sequence[str] = ()) -> Any:
        monkeypatch.setattr(sys, "path", [*sys.path])  # the command extends it
        monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(worker=worker))
        return run_here(*before, "work", "shop:worker", *options)

    return run
