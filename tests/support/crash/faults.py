"""Faults put into a store's write connection, and groups made on purpose."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.store.writing import applier
from pyesdb.engine.store.writing.write_connection import WriteConnection


class Connection:
    """A write connection whose statements can be made to fail."""

    def __init__(self, real: Any, fault: Callable[[str, Callable[[], Any]], Any]) -> None:
        self._real = real
        self._fault = fault
        self._writing = False

    def execute(self, text: str, *args: Any) -> Any:
        writing, self._writing = self._writing, text == "BEGIN IMMEDIATE"
        if text != "COMMIT" or writing:
            return self._fault(text, lambda: self._real.execute(text, *args))
        return self._real.execute(text, *args)  # who only looked

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)


def put_fault(
    patch: pytest.MonkeyPatch, store: Any, fault: Callable[[str, Callable[[], Any]], Any]
) -> None:
    """Let `fault(statement, run)` decide what becomes of the statements of this store's writes."""
    mine = applier_of(store)
    real_open = WriteConnection.open

    def opened(self: WriteConnection, **options: Any) -> Any:
        connection = real_open(self, **options)
        if self is mine.file:
            self.connection = Connection(connection, fault)  # type: ignore[assignment]
        return self.connection

    patch.setattr(WriteConnection, "open", opened)
    mine.close()


def runtime_of(store: Any) -> Any:
    """What runs a store: of the synchronous half, or one that has been used."""
    found = store._binding.store
    return (store._store() if found is None else found).runtime


def applier_of(store: Any) -> Any:
    """The applier of a store."""
    return runtime_of(store).applier


def queue_of(store: Any) -> Any:
    """The write queue of a store."""
    return runtime_of(store).queue


class Gate:
    """Holds the leader inside its commit, while other calls are queued."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.entered, self.go_on = threading.Event(), threading.Event()
        self.groups: list[int] = []
        real = applier.apply

        def apply(tx: Any, entry: Any) -> Any:
            self.groups.append(len(entry.commands))
            if not self.entered.is_set():
                self.entered.set()
                assert self.go_on.wait(60)
            return real(tx, entry)

        patch.setattr(applier, "apply", apply)


@contextmanager
def grouped(
    patch: pytest.MonkeyPatch, store: Any, calls: list[Callable[[], Any]]
) -> Iterator[tuple[Gate, list[Future[Any]]]]:
    """The calls, in this order, in one group: they queue behind a leader who is held."""
    store.append("warm", NewEvent("Warm"))
    gate, queue = Gate(patch), queue_of(store)
    with ThreadPoolExecutor(len(calls) + 1) as pool:
        first = pool.submit(store.append, "first", NewEvent("First"))
        assert gate.entered.wait(60)
        futures = []
        try:
            for number, call in enumerate(calls, 1):
                futures.append(pool.submit(call))
                while len(queue._queued) < number:
                    threading.Event().wait(0.001)
            yield gate, futures
        finally:
            gate.go_on.set()
        first.result(60)


def outcome(future: Future[Any]) -> Any:
    """A call's result, or the class of its error."""
    try:
        return future.result(60)
    except pyesdb.PyesdbError as error:
        return type(error)
