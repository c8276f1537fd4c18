"""A check in a process of its own, which waits to be killed.

check_child.py DATA TARGET KIND SCHEMA TENANT COUNT: after the handler of the COUNTth event, it
prints a line and pauses.
"""

import signal
import sqlite3
import sys
from contextlib import ExitStack
from itertools import count
from typing import Any

import pyesdb
from tests.support.projections.awkward_shop import declare_shop
from tests.support.projections.child import open_target


def main(data: str, target: str, kind: str, schema: str, tenant: str, last: str) -> None:
    numbers = count(1)

    def pause_at_last_event(tx: Any) -> None:
        if isinstance(tx, sqlite3.Connection):
            tx.execute("PRAGMA cache_size = 1")  # so that uncommitted pages reach the files
        if next(numbers) == int(last):
            print("paused", flush=True)
            signal.pause()

    projection = declare_shop(kind, schema, after_event=pause_at_last_event)
    with pyesdb.open(data, create=False) as db, ExitStack() as stack:
        projection.check(db.store(tenant), open_target(target, kind, stack))


if __name__ == "__main__":
    main(*sys.argv[1:])
