"""Holds a store: stops itself (SIGSTOP), or dies (SIGKILL), inside a commit of store "contested".

stop.py DIRECTORY SIGNAL, and the number of this process.
"""

import os
import signal
import sys

import pyesdb
from pyesdb.engine.store.writing.applier import Applier

directory, name, _ = sys.argv[1:]
run_commit = Applier.run_commit
armed: list[bool] = []


def stopping(self: Applier) -> None:
    if armed:
        armed.clear()
        print("holding", flush=True)
        os.kill(os.getpid(), getattr(signal, name))
    run_commit(self)


Applier.run_commit = stopping  # type: ignore[method-assign]

with pyesdb.open(directory) as db:
    store = db.store("contested")
    store.append("held", pyesdb.NewEvent("Before"))
    print("ready", flush=True)
    sys.stdin.readline()
    armed.append(True)
    held = store.append("held", pyesdb.NewEvent("Held"), timeout=60)
    print(held.version, flush=True)
