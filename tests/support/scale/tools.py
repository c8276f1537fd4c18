"""What the tests of many stores look at."""

import os
import time
from pathlib import Path
from typing import Any

from pyesdb import NewEvent
from pyesdb.engine.node.node import Node
from pyesdb.engine.sqlite import connection
from pyesdb.engine.store.runtime import StoreRuntime


def node_of(database: Any) -> Node:
    return database._backend.node


def rests(store: Any) -> bool:
    """Whether a duty that closes what nobody uses closes this store now, through either face."""
    found = store._store()
    return found.node.open_stores.close(found.runtime)


def let_rest(store: Any) -> None:
    """What a duty does with a store that nobody used for a while.

    The leader of the last commit may not have passed leadership on yet.
    """
    for _ in range(10_000):
        if rests(store):
            return
        time.sleep(0.001)
    raise AssertionError("the store is in use for ever")


def store_files(directory: Path) -> list[str]:
    """Files in the directory that this process has open, `$system` and the database's own aside."""
    found: list[str] = []
    for name in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{name}")
        except FileNotFoundError:
            continue
        if target.startswith(str(directory.resolve())) and "$" not in target:
            found.append(target)
    return found


def threads() -> int:
    return len(os.listdir("/proc/self/task"))


class Idle:
    """A store of either face that nobody used for a while before each call."""

    def __init__(self, store: Any) -> None:
        self._idle = store

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._idle, name)
        if not callable(value):
            return value

        def call(*args: Any, **kwargs: Any) -> Any:
            if name != "_store" and self._idle._binding.store is not None:
                rests(self._idle)
            return value(*args, **kwargs)

        return call


def runtime_of(store: Any) -> StoreRuntime:
    return store._store().runtime


def written_stores(database: Any, count: int, **settings: Any) -> list[Any]:
    """New stores that have got one event each, in this order."""
    stores = [database.create_store(f"tenant-{n}", **settings) for n in range(count)]
    for store in stores:
        store.append("s", NewEvent("E"))
    return stores


def open_ids(database: Any) -> list[str]:
    """The stores that have files open, the least recently used first."""
    return [
        runtime.store_id for runtime in node_of(database).open_stores.all() if runtime.files.is_open
    ]


def record_opens(monkeypatch: Any) -> list[str]:
    """Return a list that gets the id of a store for each SQLite connection to its file."""
    opens: list[str] = []
    connect = connection.FileConnection.__init__  # releases import this module, and lack the name

    def record(self: Any, *arguments: Any, **options: Any) -> None:
        connect(self, *arguments, **options)
        if (store_id := Path(self.filename).parent.name) != "$system":
            opens.append(store_id)

    monkeypatch.setattr(connection.FileConnection, "__init__", record)
    return opens
