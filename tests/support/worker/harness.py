"""Runs a worker of either half in the background, on a directory or a server."""

import asyncio
import inspect
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from pyesdb.projections import AsyncProjection, Projection
from pyesdb.worker import AsyncWorker, Worker
from tests.support.waiting import until


def result_of(call: Any) -> Any:
    """The result of a call of either half."""
    return asyncio.run(call) if inspect.iscoroutine(call) else call


def counting(kind: type[Any] = Projection, version: int = 0, **options: Any) -> Any:
    """A projection that counts and sums the positions of each store. A repeated event shows."""
    counts = kind("counts", version=version, **options)
    counts.owns("counts", store="store")

    @counts.setup
    def table(tx: Any) -> None:
        tx.execute("CREATE TABLE IF NOT EXISTS counts (store TEXT PRIMARY KEY, n INT, sum INT)")

    @counts.on("E")
    def count(tx: Any, event: Any) -> None:
        tx.execute(
            "INSERT INTO counts VALUES (?, 1, ?) "
            "ON CONFLICT DO UPDATE SET n = n + 1, sum = sum + excluded.sum",
            (event.store, event.position),
        )

    return counts


def counted(path: Path, store_id: str) -> tuple[int, int]:
    """The number of events of a store in the read model of `counting`, and their sum."""
    if not path.exists():
        return 0, 0
    with closing(sqlite3.connect(path, timeout=30)) as connection:
        if not connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'counts'").fetchall():
            return 0, 0
        rows = connection.execute("SELECT n, sum FROM counts WHERE store = ?", (store_id,))
        return rows.fetchone() or (0, 0)


def probe(port: int, path: str) -> tuple[int, str]:
    """The status and the text of a worker's HTTP answer. Status 0: it does not listen yet."""
    with closing(HTTPConnection("127.0.0.1", port)) as connection:
        try:
            connection.request("GET", path)
        except ConnectionRefusedError:
            return 0, ""
        response = connection.getresponse()
        return response.status, response.read().decode()


class Harness:
    """Makes workers for `target`. `db` is a synchronous handle for the test itself."""

    def __init__(self, db: Any, target: Any, folder: Path, *, is_async: bool) -> None:
        self.db, self.target, self.folder, self.is_async = db, target, folder, is_async
        self.local_db = db
        """A handle on the directory, even if `db` is a client."""
        self.handled: list[tuple[str, int]] = []
        """The store and the position of each event that `note` has got."""
        self.before_run: Callable[[], None] = lambda: None
        """Called before `running` starts a worker."""
        self._run: Future[Any] | None = None

    def worker(self, **options: Any) -> Any:
        kind = AsyncWorker if self.is_async else Worker
        return kind(self.target, **{"prefix": "t-", "concurrency": 3, **options})

    def projection(self, version: int = 0, **options: Any) -> Any:
        return counting(AsyncProjection if self.is_async else Projection, version, **options)

    def into(self, store_id: str) -> Path:
        return self.folder / f"{store_id}.db"

    def count(self, store_id: str) -> int:
        return counted(self.into(store_id), store_id)[0]

    def note(self, store: Any, event: Any) -> None:
        self.handled.append((store.id, event.position))

    @contextmanager
    def running(self, worker: Any) -> Iterator[Future[Any]]:
        self.before_run()
        with ThreadPoolExecutor(1) as pool:
            self._run = run = pool.submit(lambda: result_of(worker.run()))
            try:
                yield run
            finally:
                worker.stop()
            run.result()

    def until(self, reached: Callable[[], object]) -> None:
        """Wait for a state, or raise the error that has ended the worker."""
        run = self._run
        assert run is not None
        until(lambda: run.done() or reached())
        if run.done():
            run.result()
            assert reached()
