"""A projector in a process of its own, made to be killed.

child.py DATA TARGET KIND: for each line "VERB HOLD" that it reads, it forks a process that projects
store "s" of DATA into TARGET, a path or an address, and tells its id on stderr. That process writes
a dot for every event that a handler has handled, before the commit, and "b" each time that another
projector was at work. VERB is `run`, which never ends, or `rebuild`, which then writes "!". In the
handler of the HOLDth event (0: none) it waits to be killed. When it is dead, there is a "#".
"""

import asyncio
import os
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pyesdb
from pyesdb.projections import AsyncProjection, Projection
from tests.support.projections.django_databases import django_connection
from tests.support.projections.kits import TABLE, UPSERT, Tx, new_engine

_kept = ExitStack()


def projection(kind: str, hold: int = 0) -> Any:
    """What is projected; other processes project the same. `kind` is that of a kit."""
    made: Any = (AsyncProjection if kind.startswith("async") else Projection)("totals", batch=20)
    left, run_sql = hold, Tx(kind)

    def report() -> None:
        os.write(1, b".")
        nonlocal left
        left -= 1
        if left == 0:
            signal.pause()

    def add(tx: Any, event: pyesdb.RecordedEvent) -> Any:
        return run_sql(tx, UPSERT, stream=event.stream, store=event.store, n=event.json()["n"])

    def counted(tx: Any, event: pyesdb.RecordedEvent) -> None:
        add(tx, event)
        report()

    async def counted_async(tx: Any, event: pyesdb.RecordedEvent) -> None:
        await add(tx, event)
        report()

    made.setup(lambda tx: run_sql(tx, TABLE))
    made.owns("totals", store="store")
    made.on("Counted")(counted_async if kind.startswith("async") else counted)
    return made


def open_target(target: str, kind: str, stack: ExitStack) -> Any:
    """Return what an application of this kind passes as the read model. Nothing connects yet."""
    place = target if "://" in target else Path(target)
    if "django" in kind:
        return stack.enter_context(django_connection(place))
    if "session" in kind:
        from sqlalchemy.ext.asyncio import async_sessionmaker
        from sqlalchemy.orm import sessionmaker

        return (async_sessionmaker if kind.startswith("async") else sessionmaker)(
            new_engine(kind, place)
        )
    return target


def project(data: str, target: Any, kind: str, verb: str, hold: int) -> None:
    """Project until killed, or rebuild."""
    call = getattr(projection(kind, hold), verb)

    async def call_async() -> None:
        async with pyesdb.open_async(data, create=False) as db:
            await call(db.store("s"), target)

    with pyesdb.open(data, create=False) as db, asyncio.Runner() as runner:
        while True:
            try:
                runner.run(call_async()) if kind.startswith("async") else call(
                    db.store("s"), target
                )
            except pyesdb.ProjectionBusy:
                os.write(1, b"b")
                time.sleep(0.005)
            else:
                os.write(1, b"!")
                return


def main(data: str, target: str, kind: str) -> None:
    """A fork for each line."""
    if "://" in target:
        import psycopg  # noqa: F401  (before the forks)
    into, dead = open_target(target, kind, _kept), 0
    for line in sys.stdin:
        if dead:
            os.waitpid(dead, 0)
        verb, hold = line.split()
        dead = os.fork()
        if not dead:
            project(data, into, kind, verb, int(hold))
            os._exit(0)
        os.write(2, f"{dead}\n".encode())
        os.waitid(os.P_PID, dead, os.WEXITED | os.WNOWAIT)
        os.write(1, b"#")


if __name__ == "__main__":
    main(*sys.argv[1:])
