"""Starts threads, also from code that a signal handler may interrupt at any point.

No thread can be started at the process's thread limit, or while the interpreter shuts down. The
caller then does the work itself.

Invariants:
- Only `spawn_thread` and `run_in_background` wait for a lock or for another thread.
- If a thread cannot be started, the caller is told, so no work is lost.
"""

import _thread
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager

from pyesdb.runtime.telemetry.log import logger


def spawn_thread(
    name: str, function: Callable[..., object], *args: object, daemon: bool = True
) -> threading.Thread:
    """Start a named thread, and wait until it runs. Raises RuntimeError if none can be started."""
    if sys.is_finalizing():  # the start could block forever
        raise RuntimeError("The interpreter is shutting down.")
    thread = threading.Thread(target=function, name=name, args=args, daemon=daemon)
    thread.start()
    return thread


@contextmanager
def run_in_background(
    work: Callable[[], None], name: str, stop: threading.Event, wait_s: float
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


def start_thread(function: Callable[..., None], *args: object) -> bool:
    """Start a thread without waiting for it; returns False if none can be started.

    This is one C call, so a signal arrives before or after it and never in between.
    """
    if sys.is_finalizing():  # a thread started during interpreter shutdown never runs
        return False
    try:
        _thread.start_new_thread(function, args)
    except RuntimeError:
        return False
    return True


def run_on_thread(function: Callable[..., None], *args: object) -> None:
    """Call a function on a new thread, or on this one if no thread can be started."""
    if not start_thread(function, *args):
        function(*args)


def run_despite_signals(step: Callable[[], object]) -> None:
    """Run `step` to completion, and repeat it if a signal handler interrupts it by raising.

    `step` must be safe to run twice. If this thread's stack is exhausted, another thread runs it.
    """
    while True:
        try:
            step()
            return
        except RecursionError:
            if start_thread(run_despite_signals, step):
                return
            raise
        except Exception:
            raise
        except BaseException as error:  # noqa: BLE001  (the caller raises the first error)
            logger.debug("Interrupted again while recovering from an interrupt: %r", error)
