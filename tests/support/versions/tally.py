"""The application of a worker of any release. Its projection writes one row for each event.

A process of `child.py` imports it. The table has no key, so an event that is handled twice shows.
"""

import threading
from typing import Any

import pyesdb
from pyesdb.projections import Projection
from pyesdb.worker import Worker

TABLE = "CREATE TABLE IF NOT EXISTS tally (store TEXT, number INT, worker TEXT)"


class Tally:
    """Each call uses a new worker, as a new process would. `name` goes into its rows."""

    def __init__(self, url: str, into: str, name: str) -> None:
        self._url, self._into, self._name = url, into, name
        self._mark = "%s" if into.startswith("postgresql:") else "?"
        self._running: tuple[Worker, threading.Thread] | None = None

    def worker(self) -> Worker:
        mark, tally = self._mark, Projection("tally")
        tally.setup(lambda tx: tx.execute(TABLE))
        tally.owns("tally", store="store", generated=["worker"])

        @tally.on("Counted")
        def insert(tx: Any, event: pyesdb.RecordedEvent) -> None:
            row = event.store, event.json(), self._name
            tx.execute(f"INSERT INTO tally VALUES ({mark}, {mark}, {mark})", row)

        worker = Worker(self._url, prefix="t-")
        worker.projection(tally, into=self._into)
        return worker

    def start(self) -> None:
        worker = self.worker()
        thread = threading.Thread(target=worker.run, daemon=True)
        self._running = worker, thread
        thread.start()

    def status(self) -> Any:
        assert self._running is not None
        worker, thread = self._running
        assert thread.is_alive()
        return worker.status()

    def stop(self) -> None:
        if self._running is not None:
            worker, thread = self._running
            self._running = None
            worker.stop()
            thread.join()
