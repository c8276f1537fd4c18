"""Tracks what a process does with its open stores, so that a fault can hit a chosen phase.

A step of a phase is an operation on the disk, or the phase's start or end.
"""

from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any
from weakref import WeakSet

from pyesdb.engine.node.upkeep.open_stores import OpenStores
from pyesdb.engine.store.cache_sizes import SMALL
from pyesdb.engine.store.open_files import OpenFiles
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.engine.store.writing.write_connection import WriteConnection
from tests.support.crash.power import vfs

PHASES = ("opening", "promotion", "shrinking", "small checkpoint", "lent read", "eviction")


class Phases:
    """Wraps functions of the package for the rest of this process's life."""

    def __init__(self) -> None:
        self.completed: Counter[str] = Counter()
        """How often each phase had its effect."""
        self._stack = ["other"]
        self._small_connections: WeakSet[Any] = WeakSet()
        vfs.kind_of = self._phase_of
        _wrap(WriteConnection, "open", self._open)
        _wrap(Applier, "run_commit", self._commit)
        _wrap(OpenStores, "trim", self._trim)
        _wrap(OpenFiles, "shrink", self._shrink)
        _wrap(OpenFiles, "read_with_writer", self._read)

    def _phase_of(self, what: str, name: str, node: object) -> str:
        if self._stack[-1] == "small commit" and name.endswith("store.db"):
            self._stack[-1] = "small checkpoint"
        return self._stack[-1]

    @contextmanager
    def _phase(self, name: str, has_effect: Callable[[], bool] = lambda: True) -> Generator[None]:
        self._stack.append(name)
        vfs.operation("start", "", None, vfs.nothing)
        yield
        vfs.operation("end", "", None, vfs.nothing)
        self.completed[self._stack.pop()] += has_effect()

    def _open(self, original: Any, file: WriteConnection, **options: Any) -> Any:
        with self._phase("opening"):
            return original(file, **options)

    def _commit(self, original: Any, applier: Any) -> None:
        """A promotion is the first commit with a large cache, on a connection that was small."""
        connection, name = applier.file.connection, "large commit"
        if connection.pragma("cache_size") == -SMALL.writer_kib:
            self._small_connections.add(connection)
            name = "small commit"
        elif connection in self._small_connections:
            self._small_connections.remove(connection)
            name = "promotion"
        with self._phase(name):
            original(applier)

    def _trim(self, original: Any, opened: OpenStores, *args: Any) -> None:
        if not opened.budget.find_exceeded_limit():
            return original(opened, *args)
        stores = [store.files for store in opened.all() if store.files.is_open]
        with self._phase("eviction", lambda: not all(store.is_open for store in stores)):
            return original(opened, *args)

    def _shrink(self, original: Any, store: OpenFiles) -> bool:
        if not (store._must_close and store._applier.is_open):
            return original(store)
        with self._phase("shrinking", lambda: not store.is_open):
            return original(store)

    def _read(self, original: Any, files: OpenFiles, question: Any) -> Any:
        applier = files._applier

        def ask(reader: Any) -> Any:
            with self._phase("lent read", lambda: reader.connection is applier.file.connection):
                return question(reader)

        return original(files, ask)


def _wrap(owner: object, name: str, wrapper: Callable[..., Any]) -> None:
    original = getattr(owner, name)
    setattr(owner, name, lambda *args, **options: wrapper(original, *args, **options))
