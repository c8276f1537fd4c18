"""What the HTTP API costs a server: CPU time for an append, and memory while it is idle.

One caller appends single events to the same server, with the Python client and over HTTP. The
memory is that of a new server, before and after the first request has loaded the web libraries.
"""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import count

import pyesdb
from benchmarks.http_client import HttpClient
from benchmarks.idle_server import memory, processor
from benchmarks.plan import Plan
from benchmarks.rounds import Case, alternate
from benchmarks.served import server_process
from benchmarks.work import BODIES, kind, stream_name
from pyesdb import NewEvent, operations

TITLE = "The HTTP API"
APPEND, IDLE, ADDED = "server CPU for an append", "memory of an idle server", "added memory"
NATIVE, HTTP = "pyesdb native", "pyesdb http"
_MIB = 1e6 / (1 << 20)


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


def _memory(plan: Plan) -> list[Case]:
    before: list[float] = []
    after: list[float] = []
    for number in range(plan.rounds):
        with server_process(plan.folder / f"idle-{number}") as (url, pid), pyesdb.open(url) as db:
            db.store().append("s", NewEvent("E"))
            with closing(HttpClient(_with_token(url, db), "default")) as client:
                before.append(memory(pid) * _MIB)
                client.append("s", [{"type": "E"}])
                after.append(memory(pid) * _MIB)
    added = [new - old for old, new in zip(before, after, strict=True)]
    return [Case(IDLE, "MiB", {NATIVE: before, HTTP: after}), Case(ADDED, "MiB", {HTTP: added})]


def run(plan: Plan) -> list[Case]:
    """Microseconds and MiB; less is better."""
    return [_appends(plan), *_memory(plan)]
