"""Repeats a request whose first try was interrupted."""

from collections.abc import Callable
from typing import Any

import pytest

from pyesdb.engine.node import reconcile
from pyesdb.engine.node.catalog.actor import on_behalf_of
from pyesdb.model.calls import administration as a
from pyesdb.server.calls.requests import RecordedRequests

ID = b"1" * 16


class Killed(BaseException):
    pass


def carrying_out(database: Any, request: a.Request[Any], id_: bytes = ID) -> Callable[[], Any]:
    def carry_out() -> Any:
        with on_behalf_of("client", "host", "program", id_.hex()):
            return database._backend.administer(request)

    return carry_out


def begin(database: Any, request: a.Request[Any], id_: bytes = ID) -> None:
    """Record the first event of a request, and nothing more."""

    def hook(_: str) -> None:
        raise Killed

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reconcile, "hook", hook)
        with pytest.raises(Killed):
            carrying_out(database, request, id_)()


def answer(
    database: Any, request: a.Request[Any], carry_out: Callable[[], Any], *, again: bool
) -> Any:
    """As a node that knows of this request only what the catalog says."""
    return RecordedRequests(database._backend).answer_once(request, ID, carry_out, again=again)
