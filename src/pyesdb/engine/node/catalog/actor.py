"""Identifies the user, host, process and program that change the catalog, for the audit."""

import os
import sys
from collections.abc import Generator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from functools import lru_cache

from pyesdb.platform.processes import get_host_name, get_user_name

_reason: ContextVar[str] = ContextVar("pyesdb_reason", default="")
_client: ContextVar[dict[str, object] | None] = ContextVar("pyesdb_client", default=None)

_request: ContextVar[str] = ContextVar("pyesdb_request", default="")


@lru_cache(maxsize=1)
def _process_identity(pid: int) -> dict[str, object]:
    return {
        "user": get_user_name(),
        "host": get_host_name(),
        "pid": pid,
        "program": os.path.basename(sys.argv[0]) if sys.argv else "",
    }


def actor() -> Mapping[str, object]:
    """Return the metadata of a catalog event: the actor, and the reason if one is set.

    For a client of a server, the actor is its token, address and program, and "server" describes
    this process.
    """
    reason, client, process = _reason.get(), _client.get(), _process_identity(os.getpid())
    metadata = {"actor": process} if client is None else {"actor": client, "server": process}
    request = _request.get()
    return (
        metadata
        | ({"reason": reason} if reason else {})
        | ({"request": request} if request else {})
    )


@contextmanager
def bind_variable[T](variable: ContextVar[T], value: T) -> Generator[None]:
    """Set a context variable for the duration of a block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


@contextmanager
def on_behalf_of(user: str, host: str, program: str, request: str = "") -> Generator[None]:
    """Attribute the catalog events appended in this block to a remote client.

    `request` is the id of the client's request, which the client repeats if the response is lost.
    """
    client: dict[str, object] = {"user": user, "host": host, "pid": None, "program": program}
    with bind_variable(_client, client), bind_variable(_request, request):
        yield


def omit_request_id() -> AbstractContextManager[None]:
    """Omit the client's request id from the catalog events appended in this block."""
    return bind_variable(_request, "")


def attach_reason(reason: str) -> AbstractContextManager[None]:
    """Add a reason, such as the name of a policy, to the catalog events of this block."""
    return bind_variable(_reason, reason)
