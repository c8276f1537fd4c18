"""Makes a call on another thread, and keeps its result."""

import threading
from collections.abc import Callable
from typing import Any


class Caller(threading.Thread):
    """Makes a call on a thread, and keeps its error."""

    def __init__(self, function: Callable[[], Any]) -> None:
        super().__init__(daemon=True)
        self._function = function
        self.error: BaseException | None = None
        self.start()

    def run(self) -> None:
        try:
            self._function()
        except BaseException as error:  # noqa: BLE001  (examined by the test)
            self.error = error
