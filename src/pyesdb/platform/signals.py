"""Signals that stop or reload a process, and waits that they can interrupt."""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from types import FrameType

if sys.platform == "win32":
    TERMINATE = signal.SIGBREAK
    """Ctrl-Break. It is the only way to ask another process to stop: SIGTERM cannot be handled."""
    HANGUP: tuple[signal.Signals, ...] = ()
else:
    TERMINATE = signal.SIGTERM
    """The signal with which a supervisor asks a process to stop."""
    HANGUP: tuple[signal.Signals, ...] = (signal.SIGHUP,)
    """SIGHUP, where the system has it."""

SIGNAL_CHECK_S = 0.2 if sys.platform == "win32" else 1.0
"""The longest wait of the main thread, which is the only thread that runs signal handlers.

On Windows, no signal interrupts a wait for a lock or a thread. Elsewhere, a signal interrupts only
the thread that receives it, and after a suspension that is whichever thread continues first.
"""


@contextmanager
def handle_signals(
    handler: Callable[[int, FrameType | None], object], *numbers: signal.Signals
) -> Generator[None]:
    """Install a handler for these signals, and restore the previous handlers after the block."""
    with ExitStack() as stack:
        for number in numbers:
            stack.callback(signal.signal, number, signal.signal(number, handler))
        yield


class DeferredSignal:
    """A handler that only records its signal, for the handler that replaces it later."""

    has_arrived = False

    def __call__(self, _number: int, _frame: FrameType | None) -> None:
        """Record the signal."""
        self.has_arrived = True


@contextmanager
def defer_hangups() -> Generator[None]:
    """Handle SIGHUP with a `DeferredSignal` during a block. Forked processes inherit that."""
    is_main = threading.current_thread() is threading.main_thread()
    with handle_signals(DeferredSignal(), *(HANGUP if is_main else ())):
        yield


@contextmanager
def unwind_on_terminate() -> Generator[None]:
    """Make `TERMINATE` raise SystemExit during a block, so that the block cleans up."""
    is_main = threading.current_thread() is threading.main_thread()  # only it can handle signals
    numbers = [TERMINATE] if is_main else []
    with handle_signals(lambda number, _: sys.exit(128 + number), *numbers):
        yield


def wait_interruptibly(wait: Callable[[float | None], object], timeout_s: float | None) -> bool:
    """Call `wait(timeout)`, which must return a true value unless it timed out.

    The main thread's wait is cut into slices, so that it handles every signal.
    """
    if threading.get_ident() != threading.main_thread().ident:
        return bool(wait(timeout_s))
    deadline = time.monotonic() + (float("inf") if timeout_s is None else timeout_s)
    while (remaining_s := deadline - time.monotonic()) > SIGNAL_CHECK_S:
        if wait(SIGNAL_CHECK_S):
            return True
    return bool(wait(max(0.0, remaining_s)))


# -- for clusters and servers with several processes, which do not run on Windows


def terminate(pid: int) -> None:
    """Ask a process to stop."""
    os.kill(pid, signal.SIGTERM)
    os.kill(pid, signal.SIGCONT)  # a paused process cannot handle SIGTERM


def kill(pid: int) -> None:
    """End a process at once."""
    os.kill(pid, signal.SIGKILL)


def request_reload(pid: int) -> None:
    """Ask a process to read its configuration again."""
    os.kill(pid, signal.SIGHUP)
