"""PyESDB through `pyesdb serve`: the server as a child process, its client in this one."""

import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pyesdb
from benchmarks.contestants.ours import Ours, OursAsync, OursTenants, opened_async, opened_tenants
from benchmarks.measuring.processes import with_children
from benchmarks.measuring.sides import Missing

_SERVE = "import sys, pyesdb.cli; sys.exit(pyesdb.cli.main())"


@contextmanager
def serving(folder: Path) -> Iterator[str]:
    """Start a server with the defaults on a free local port; the address. It is stopped after."""
    with server_process(folder) as (url, _):
        yield url


@contextmanager
def server_process(
    folder: Path,
    *options: str,
    prefix: Sequence[str] = (),
    processes: int | None = None,
    chosen: int | None = 1,
) -> Iterator[tuple[str, int]]:
    """As serving; the address and the process id.

    `prefix`: a command that runs the server. `processes`: the option, if it is passed. `chosen`:
    how many processes the server must start without that option; None accepts any number.
    """
    data = str(folder / "data")
    command = [sys.executable, "-c", _SERVE, "serve", "--data", data, "--port", "0", "--json"]
    command += ["--processes", str(processes)] if processes else []
    child = subprocess.Popen(
        [*prefix, *command, *options],
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    assert child.stdout is not None
    try:
        line = child.stdout.readline()
        if not line:
            raise Missing(f"`pyesdb serve` ended with {child.wait()}")
        count = len(with_children(child.pid))
        expected = processes or chosen or count
        if count != expected:
            raise RuntimeError(f"the server has {count} processes, but the case needs {expected}")
        yield json.loads(line)["url"], child.pid
    finally:
        child.terminate()
        try:
            child.wait(60)
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()
        child.stdout.close()


@contextmanager
def client(folder: Path, *, tagged: bool = False) -> Iterator[Ours]:
    """The default store of a server; all threads share one client."""
    with serving(folder) as url, pyesdb.open(url) as database:
        yield Ours(database.store(), tagged=tagged)


@contextmanager
def client_tagged(folder: Path) -> Iterator[Ours]:
    """As client; each event has three tags."""
    with client(folder, tagged=True) as side:
        yield side


@contextmanager
def client_async(folder: Path, *, tagged: bool = False) -> Iterator[OursAsync]:
    """As client, from asyncio."""
    with serving(folder) as url, opened_async(url, tagged=tagged) as side:
        yield side


@contextmanager
def client_tenants(folder: Path) -> Iterator[OursTenants]:
    """As client_async, with a store for each tenant."""
    with serving(folder) as url, opened_tenants(url) as side:
        yield side


@contextmanager
def client_async_tagged(folder: Path) -> Iterator[OursAsync]:
    """As client_tagged, from asyncio."""
    with client_async(folder, tagged=True) as side:
        yield side
