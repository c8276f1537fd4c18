"""What the HTTP API costs a server: CPU time for an append, and memory while it is idle.

One caller appends single events to the same server, with the Python client and over HTTP. A
server imports the web libraries at its start. So the memory is that of two new servers: one has
answered an HTTP request, and the other cannot import these libraries.
"""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import count
from pathlib import Path

import pyesdb
from benchmarks.contestants.http_client import HttpClient
from benchmarks.contestants.served import server_process
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.processes import memory, processor
from benchmarks.measuring.rounds import Case, alternate
from benchmarks.measuring.work import BODIES, kind, stream_name
from pyesdb import NewEvent, operations

TITLE = "The HTTP API"
APPEND, IDLE, ADDED = "server CPU for an append", "memory of an idle server", "added memory"
NATIVE, HTTP = "pyesdb native", "pyesdb http"
_MIB = 1e6 / (1 << 20)
_WEB_LIBRARIES = "starlette", "jinja2"


def _with_token(url: str, db: pyesdb.Database) -> str:
    token = operations.add_token(db, "benchmark", stores=["*"], may=["read", "write"])
    return url.replace("://", f"://{token}@")


def _appends(plan: Plan) -> Case:
    appends, numbers = int(500 * plan.effort), count()

    def cost(pid: int, append: Callable[[str, int], object]) -> float:
        before = processor(pid)
        for number in range(appends):
            append(stream_name(next(numbers)), number)
        return (processor(pid) - before) / appends * 1e6

    with server_process(plan.folder) as (url, pid), pyesdb.open(url) as admin:
        url = _with_token(url, admin)
        with pyesdb.open(url) as db, closing(HttpClient(url, "default")) as client:
            store = db.store()

            def native(stream: str, n: int) -> None:
                store.append(stream, NewEvent(kind(n), BODIES[n % len(BODIES)]))

            def http(stream: str, n: int) -> None:
                client.append(stream, [{"type": kind(n), "data": BODIES[n % len(BODIES)]}])

            measures = {NATIVE: partial(cost, pid, native), HTTP: partial(cost, pid, http)}
            return alternate(Case(APPEND, "us"), dict(measures), plan.rounds)


def _memory_without_http(folder: Path) -> float:
    with server_process(folder, without=_WEB_LIBRARIES) as (url, pid), pyesdb.open(url) as db:
        db.store().append("s", NewEvent("E"))
        _with_token(url, db)
        return memory(pid) * _MIB


def _memory_with_http(folder: Path) -> float:
    with server_process(folder) as (url, pid), pyesdb.open(url) as db:
        db.store().append("s", NewEvent("E"))
        with closing(HttpClient(_with_token(url, db), "default")) as client:
            client.append("s", [{"type": "E"}])
            return memory(pid) * _MIB


def _memory(plan: Plan) -> list[Case]:
    native = [_memory_without_http(plan.folder / f"native-{n}") for n in range(plan.rounds)]
    http = [_memory_with_http(plan.folder / f"http-{n}") for n in range(plan.rounds)]
    added = [more - less for less, more in zip(native, http, strict=True)]
    return [Case(IDLE, "MiB", {NATIVE: native, HTTP: http}), Case(ADDED, "MiB", {HTTP: added})]


def run(plan: Plan) -> list[Case]:
    """Microseconds and MiB; less is better."""
    return [_appends(plan), *_memory(plan)]
