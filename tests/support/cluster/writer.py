"""A client that appends while nodes change."""

import threading
import time

import pyesdb
from pyesdb import NewEvent


class Writer:
    """Appends to some stores all the time, through any node."""

    def __init__(self, url: str) -> None:
        self.stored: dict[str, list[int]] = {f"shop-{number}": [] for number in range(4)}
        self._url = url
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._error: BaseException | None = None
        self._thread.start()

    def _run(self) -> None:
        try:
            with pyesdb.open(self._url, timeout=60) as db:
                number = 0
                while not self._stopped.is_set():
                    for name, stored in self.stored.items():
                        store = db.create_store(name, exist_ok=True)
                        store.append("s", NewEvent("E", number), timeout=60)  # for elections
                        stored.append(number)
                    number += 1
                    time.sleep(0.05)
        except BaseException as error:  # noqa: BLE001  (raised by `stop`)
            self._error = error

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()
        if self._error is not None:
            raise self._error
