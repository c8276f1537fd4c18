"""Runs work on a background thread for the duration of a `with` block."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager

from pyesdb.runtime.concurrency.periodic import STOP_S, PeriodicTasks
from pyesdb.runtime.concurrency.threads import spawn_thread


@contextmanager
def run_in_background(
    work: Callable[[], None], name: str, stop: threading.Event, wait_s: float = STOP_S
) -> Generator[None]:
    """Run `work` on a thread of its own until the end of the block, which sets `stop`.

    `work` must return once `stop` is set. The block waits up to `wait_s` seconds for the thread.
    """
    thread = spawn_thread(name, work)
    try:
        yield
    finally:
        stop.set()
        thread.join(wait_s)


def run_periodic(
    work: Callable[[], object],
    name: str,
    every_s: float,
    stop: threading.Event | None = None,
    level: int = logging.DEBUG,
) -> AbstractContextManager[None]:
    """Run a periodic task on its own thread. See `PeriodicTasks.running`."""
    return PeriodicTasks(name).running(name, work, every_s, stop, level)
