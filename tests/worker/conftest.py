"""`rig`: each half of the worker, on a directory and through a server in this process."""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb.server.access.rights import Identity
from tests.support.cli.fixtures import run_here
from tests.support.cluster.fixtures import cluster, program, served
from tests.support.options import chosen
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
def rig(request: pytest.FixtureRequest, data_dir: Path, tmp_path: Path) -> Iterator[Harness]:
    with ExitStack() as stack:
        db = stack.enter_context(pyesdb.open(data_dir, durability="os"))
        target: Path | str = data_dir
        if request.param.endswith("server"):
            tenant = Identity("worker", ("t-*", "other"), frozenset({"read", "write"}))
            server = stack.enter_context(serving(db, authenticate=partial(identify, tenant)))
            target = server.url()
        harness = Harness(db, target, tmp_path, is_async=request.param.startswith("tasks"))
        if isinstance(target, str) and chosen.processes > 1:  # only the owner's commits are fed
            harness.db = stack.enter_context(pyesdb.open(target.replace("//", "//test@")))
        yield harness


@pytest.fixture
def local(data_dir: Path, tmp_path: Path) -> Iterator[Harness]:
    """For behaviour that depends neither on the half nor on the backend."""
    with pyesdb.open(data_dir, durability="os") as db:
        yield Harness(db, data_dir, tmp_path, is_async=False)


@pytest.fixture
def command(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """Runs `pyesdb work` for a worker object, in this process. `before` precedes `work`."""

    def run(worker: Any, *options: str, before: Sequence[str] = ()) -> Any:
        monkeypatch.setattr(sys, "path", [*sys.path])  # the command extends it
        monkeypatch.setitem(sys.modules, "shop", SimpleNamespace(worker=worker))
        return run_here(*before, "work", "shop:worker", *options)

    return run
