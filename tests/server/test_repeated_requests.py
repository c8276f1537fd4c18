"""A request is sent again while another node, or a process that was killed, has done a part."""

from collections.abc import Callable
from typing import Any

import pytest

from pyesdb import Unavailable
from pyesdb.embedded.database import node_of
from pyesdb.model import administration as a
from pyesdb.node.catalog.actor import on_behalf_of
from pyesdb.node.lifecycle import stores
from pyesdb.node.recovery import reconcile
from pyesdb.server.requests import answer_again

ID = b"1" * 16
CREATE = a.CreateStore("shop", {})


class Killed(BaseException):
    pass


def carrying_out(database: Any, request: a.Request[Any]) -> Callable[[], Any]:
    def carry_out() -> Any:
        with on_behalf_of("client", "host", "program", ID.hex()):
            return database._backend.administer(request)

    return carry_out


def begin(database: Any, request: a.Request[Any]) -> None:
    """Record the first event of a request, and nothing more."""

    def hook(_: str) -> None:
        raise Killed

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(reconcile, "hook", hook)
        with pytest.raises(Killed):
            carrying_out(database, request)()


def life_after(database: Any, request: a.Request[Any]) -> list[str]:
    answer_again(database._backend, request, ID, carrying_out(database, request))
    return [event.type.removeprefix("Store") for event in database.audit(store_id="shop")]


def test_a_store_is_ready_when_its_creation_is_answered(database: Any) -> None:
    begin(database, CREATE)
    assert life_after(database, CREATE) == ["Created", "Ready"]


def test_a_creation_that_was_given_up_begins_again(database: Any) -> None:
    begin(database, CREATE)
    node = node_of(database)
    stores._give_up(node, node.catalog.records()["shop"], Unavailable("no log"))
    assert life_after(database, CREATE) == ["Created", "CreateFailed", "Created", "Ready"]


def test_a_store_is_erased_when_its_erasure_is_answered(database: Any) -> None:
    database.create_store("shop")
    erase = a.RemoveStore("shop", missing_ok=False, purge=True)
    begin(database, erase)
    assert life_after(database, erase) == ["Created", "Ready", "Removed", "Erased"]


def test_a_request_that_another_node_finishes_meanwhile_succeeds(database: Any) -> None:
    def on_both_nodes() -> None:
        for _ in range(2):
            carrying_out(database, CREATE)()

    answer_again(database._backend, CREATE, ID, on_both_nodes)
    assert "shop" in database.list_stores()
