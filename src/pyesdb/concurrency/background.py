"""A thread for the duration of a block."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager

from pyesdb.model.errors import DatabaseClosed, PyesdbError
from pyesdb.telemetry.log import logger

STOP_S = 1.0
"""Work that waits for another process longer than this goes on while everything ends."""


@contextmanager
def in_background(
    work: Callable[[], None], name: str, stop: threading.Event, wait_s: float = STOP_S
) -> Generator[None]:
    """Run `work` on a thread of its own until the end of the block, which sets `stop`.

    `work` must return then. Waits for that, for `wait_s` seconds at most.
    """
    thread = threading.Thread(target=work, name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join(wait_s)


def repeating(
    work: Callable[[], object],
    name: str,
    every_s: float,
    stop: threading.Event | None = None,
    level: int = logging.DEBUG,
) -> AbstractContextManager[None]:
    """Call `work` after each pause of `every_s`, as `in_background`. Log PyesdbError at `level`."""
    stop = stop or threading.Event()

    def run() -> None:
        while not stop.wait(every_s):
            try:
                work()
            except DatabaseClosed:
                return
            except PyesdbError as error:
                logger.log(level, "the periodic task %s failed, and will retry: %s", name, error)
            except Exception:  # noqa: BLE001  (this thread must keep running)
                logger.exception("the periodic task %s failed, and will retry", name)

    return in_background(run, name, stop)
