"""What KurrentDB's protocol costs a server: CPU time for an append, and for each event of a read.

One caller uses the same server with the Python client of PyESDB, and with that of KurrentDB.
"""

from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from itertools import count

import pyesdb
from benchmarks.contestants.served import server_process
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.processes import processor
from benchmarks.measuring.rounds import Case, alternate
from benchmarks.measuring.work import BODIES, encode, kind, stream_name
from pyesdb import NewEvent

TITLE = "KurrentDB's protocol"
APPEND, READ = "server CPU for an append", "server CPU for an event of a read"
NATIVE, KURRENT = "pyesdb native", "pyesdb kurrent"
_LONG = "long"


def _event(number: int) -> NewEvent:
    return NewEvent(kind(number), BODIES[number % len(BODIES)])


def _cost(pid: int, operations: int, work: Callable[[], int]) -> float:
    before = processor(pid)
    if (done := work()) != operations:
        raise ValueError(f"{done} operations instead of {operations}")
    return (processor(pid) - before) / operations * 1e6


def _measure(plan: Plan, url: str, pid: int, store: pyesdb.Store) -> list[Case]:
    import kurrentdbclient as official

    appends, events, numbers = int(100 * plan.effort), int(5_000 * plan.effort), count()
    for first in range(0, events, 1000):
        store.append(_LONG, [_event(n) for n in range(first, min(first + 1000, events))])
    with official.KurrentDBClient(url.replace("pyesdb:", "kurrentdb:") + "?tls=false") as client:

        def append_native() -> int:
            for n in range(appends):
                store.append(stream_name(next(numbers)), _event(n))
            return appends

        def append_kurrent() -> int:
            stream_state = official.StreamState.ANY
            for n in range(appends):
                new = official.NewEvent(kind(n), encode(BODIES[n % len(BODIES)]))
                stream = stream_name(next(numbers))
                client.append_to_stream(stream, events=new, current_version=stream_state)
            return appends

        def read_native() -> int:
            return sum(bool(event.data) for event in store.read(_LONG))

        def read_kurrent() -> int:
            return sum(bool(event.data) for event in client.read_stream(_LONG))

        def compare(name: str, size: int, *works: Callable[[], int]) -> Case:
            costs = [partial(_cost, pid, size, work) for work in works]
            measures = dict(zip((NATIVE, KURRENT), costs, strict=True))
            return alternate(Case(name, "us"), dict(measures), plan.rounds)

        return [
            compare(APPEND, appends, append_native, append_kurrent),
            compare(READ, events, read_native, read_kurrent),
        ]


def run(plan: Plan) -> list[Case]:
    """Microseconds; less is better."""
    if missing := [name for name in ("kurrentdbclient", "h2", "re2") if not find_spec(name)]:
        absent = {KURRENT: f"not installed: {', '.join(missing)}"}
        return [Case(name, "us", absent=dict(absent)) for name in (APPEND, READ)]
    with (
        server_process(plan.folder, "--kurrent", "--insecure") as (url, pid),
        pyesdb.open(url) as db,
    ):
        return _measure(plan, url, pid, db.store())
