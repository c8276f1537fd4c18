"""Runs a check before a client request appends its first catalog event.

A catalog change is retried after a conflict. The conflicting change may be the same request, which
the client has also sent to a second node. Every append expects a version that was read before this
check, so either the check sees the other node's event, or the append fails.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar

from pyesdb.engine.node.catalog.actor import bind_variable, omit_request_id
from pyesdb.model.errors import ConflictError, NotFound, RequestError

_check: ContextVar[Callable[[], None] | None] = ContextVar("pyesdb_first_event", default=None)


@contextmanager
def check_before_append(check: Callable[[], None]) -> Generator[None]:
    """Call `check` before each append in this block, until an append succeeds.

    Until then, a refusal also calls `check`, because the other node's event may have caused it.
    """
    with bind_variable(_check, check):
        try:
            yield
        except ConflictError, NotFound, RequestError:
            if _check.get() is not None:
                check()
            raise


def is_pending() -> bool:
    """True inside `check_before_append` until an append has succeeded."""
    return _check.get() is not None


@contextmanager
def suspend_request() -> Generator[None]:
    """Wrap appends that complete earlier changes, which any call may do as a side effect.

    These events do not carry the request's id, because they do not prove that it was executed.
    """
    with bind_variable(_check, None), omit_request_id():
        yield


def run_check() -> None:
    """Run the pending check, if there is one."""
    check = _check.get()
    if check is not None:
        check()


@contextmanager
def guard_append() -> Generator[None]:
    """Wrap an append to the catalog, and run the pending check first."""
    run_check()
    yield
    _check.set(None)
