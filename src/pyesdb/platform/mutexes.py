"""Locks that `with` releases even when a signal handler raises an exception (Ctrl-C).

Before Python 3.14, the locks of `threading` guarantee that. Python 3.14 runs signal handlers
between the return of an `__enter__` written in C and the start of the block, and then never calls
`__exit__`.
"""

import sys
import threading
from typing import cast

_NEEDS_GUARD = sys.version_info >= (3, 14)


def new_lock() -> threading.Lock:
    """Return a `threading.Lock`, or an object that behaves like one."""
    lock = threading.Lock()
    return cast("threading.Lock", SignalSafeLock(lock)) if _NEEDS_GUARD else lock


def new_rlock() -> "threading.RLock":
    """Return a `threading.RLock`, or an object that behaves like one."""
    lock = threading.RLock()
    return cast("threading.RLock", SignalSafeLock(lock)) if _NEEDS_GUARD else lock


class SignalSafeLock:
    """A lock that prevents signal handlers from running between its acquisition and the block.

    Handlers run when a Python function starts and after a call of a C function. So `__enter__`
    acquires by advancing an iterator, which is not a call, and `__exit__` is the lock's C method.
    """

    __slots__ = ("__exit__", "_acquisitions", "_lock", "acquire", "release")

    def __init__(self, lock: "threading.Lock | threading.RLock") -> None:
        self._lock = lock
        self._acquisitions = iter(lock.acquire, None)
        self.acquire, self.release, self.__exit__ = lock.acquire, lock.release, lock.__exit__

    def __enter__(self) -> None:
        for _ in self._acquisitions:
            return

    def __getattr__(self, name: str) -> object:
        return getattr(self._lock, name)
