"""A check before the first event that a request of a client appends to the catalog.

Changes of the catalog begin again when another one was faster. That one may be the same request,
which its client has sent to a second node. Every append expects a version that was read before this
check, so the other node's event is either seen by the check, or fails the append.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar

_check: ContextVar[Callable[[], None] | None] = ContextVar("pyesdb_first_event", default=None)


@contextmanager
def checked_by(check: Callable[[], None]) -> Generator[None]:
    """Call `check` before each attempt of this block to append, until one has succeeded."""
    token = _check.set(check)
    try:
        yield
    finally:
        _check.reset(token)


@contextmanager
def appending() -> Generator[None]:
    """Around an append to the catalog."""
    check = _check.get()
    if check is not None:
        check()
    yield
    _check.set(None)
