"""The thread pool for queries. `ThreadPoolExecutor` would add 10 % to a short query's cost."""

from __future__ import annotations

import threading
from collections.abc import Callable
from queue import SimpleQueue

from pyesdb.telemetry.log import logger

Work = Callable[[], object]


class Workers:
    """A pool of up to `most` threads. A thread is started when work arrives and none is idle."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._work: SimpleQueue[Work | None] = SimpleQueue()
        self._free = 0
        """The number of idle threads; if negative, the number of queued tasks."""
        self._threads: list[threading.Thread] = []
        self._mutex = threading.Lock()
        self._closed = False

    def submit(self, work: Work) -> None:
        """Run work on a thread. Raises RuntimeError if no thread can be started."""
        with self._mutex:
            if self._closed:
                raise RuntimeError("the threads have ended")
            if self._free <= 0 and len(self._threads) < self._most:
                self._start()
            self._free -= 1
            self._work.put(work)

    def _start(self) -> None:
        thread = threading.Thread(target=self._run, name="pyesdb-query", daemon=True)
        try:
            thread.start()
        except RuntimeError:
            if not self._threads:
                raise
        else:
            self._threads.append(thread)
            self._free += 1

    def _run(self) -> None:
        while (work := self._work.get()) is not None:
            try:
                work()
            except BaseException:  # noqa: BLE001  (the thread has other work, too)
                logger.exception("work on a thread for queries")
            del work  # it may reference large objects
            with self._mutex:
                self._free += 1

    def close(self) -> None:
        """Stop the threads once they have finished the queued work."""
        with self._mutex:
            self._closed = True
        for _ in self._threads:
            self._work.put(None)
        for thread in self._threads:
            thread.join()
