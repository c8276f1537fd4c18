"""Appends to the store "shop" while it is replaced, and finds each acknowledged append again."""

import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import pyesdb
from pyesdb import NewEvent
from tests.support.waiting import until

_SERVE = """
import os, signal, sys
from pathlib import Path
from pyesdb.cli.app import run_process
from pyesdb.engine.node import reconcile

trigger = Path(sys.argv[1])

def hook(step):
    if trigger.exists() and trigger.read_text() == step:
        os.kill(os.getpid(), signal.SIGKILL)

reconcile.hook = hook
sys.argv[1:] = sys.argv[sys.argv.index("serve"):]
run_process(prog_name="pyesdb")
"""


def killable(trigger: Path) -> list[str]:
    """The words before a `serve` that is killed at the step whose name is in a file."""
    return [sys.executable, "-c", _SERVE, str(trigger)]


class Appends:
    """The numbers that were appended to "shop", whichever store had that id."""

    def __init__(self) -> None:
        self.acknowledged: set[int] = set()
        self._numbers = count()

    def try_one(self, store: pyesdb.Store) -> bool:
        number = next(self._numbers)
        with suppress(pyesdb.PyesdbError):
            store.append("s", NewEvent("E", number))
            self.acknowledged.add(number)
        return number in self.acknowledged

    @contextmanager
    def running(self, db: pyesdb.Database, threads: int = 2) -> Iterator[None]:
        """Append without a pause. The block begins once some appends are acknowledged."""
        done = threading.Event()

        def append() -> None:
            while not done.is_set():
                with suppress(pyesdb.PyesdbError):
                    store = db.store("shop")
                    while not done.is_set() and self.try_one(store):
                        pass
                done.wait(0.01)

        writers = [threading.Thread(target=append) for _ in range(threads)]
        wanted = len(self.acknowledged) + 5
        for writer in writers:
            writer.start()
        try:
            until(lambda: len(self.acknowledged) >= wanted)
            yield
        finally:
            done.set()
            for writer in writers:
                writer.join()

    def check(self, db: pyesdb.Database) -> int:
        """Find each append in the store or in the trash, and empty that. Returns its length."""
        numbers = read_numbers(db.store("shop"))
        trashed = len(db.trash())
        for _ in range(trashed):
            numbers |= read_numbers(db.recover_store("shop", as_="undone"))
            db.remove_store("undone", purge=True)
        assert self.acknowledged <= numbers
        self.acknowledged.clear()
        return trashed


def read_numbers(store: pyesdb.Store) -> set[int]:
    assert store.verify().ok
    return {event.json() for event in store.read_all(consistency="linearizable")}
