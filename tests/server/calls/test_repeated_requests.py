"""A request is sent again while another node, or a process that was killed, has done a part."""

from contextlib import suppress
from contextvars import Context
from typing import Any

import pytest

from pyesdb import NewEvent, Unavailable
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import reconcile
from pyesdb.engine.node.lifecycle import stores
from pyesdb.model.calls import administration as a
from tests.support.server.repeated_requests import Killed, answer, begin, carrying_out

CREATE = a.CreateStore("shop", {})
ERASE = a.RemoveStore("shop", missing_ok=False, purge=True)


def life_after(database: Any, request: a.Request[Any]) -> list[str]:
    answer(database, request, carrying_out(database, request), again=True)
    return [event.type.removeprefix("Store") for event in database.audit(store_id="shop")]


def test_a_repeated_creation_is_answered_only_when_the_store_is_ready(database: Any) -> None:
    begin(database, CREATE)
    assert life_after(database, CREATE) == ["Created", "Ready"]


def test_an_abandoned_creation_starts_again(database: Any) -> None:
    begin(database, CREATE)
    node = node_of(database)
    stores._record_failure(node, node.catalog.records()["shop"], Unavailable("no log"))
    assert life_after(database, CREATE) == ["Created", "CreateFailed", "Created", "Ready"]


def test_a_repeated_erasure_is_answered_only_when_the_store_is_erased(database: Any) -> None:
    database.create_store("shop")
    begin(database, ERASE)
    assert life_after(database, ERASE) == ["Created", "Ready", "Removed", "Erased"]


@pytest.mark.parametrize("again", [False, True])
@pytest.mark.parametrize("change", [CREATE, a.RemoveTemplate("small")], ids=["store", "template"])
def test_a_request_that_another_node_finishes_meanwhile_succeeds(
    database: Any, change: a.Request[Any], *, again: bool
) -> None:
    """A node keeps its answer to the first attempt, too, and the client may come back for it."""
    database.save_template("small")

    def on_both_nodes() -> None:
        Context().run(carrying_out(database, change))
        carrying_out(database, change)()

    answer(database, change, on_both_nodes, again=again)
    assert ("shop" in database.list_stores()) == (change is CREATE)


@pytest.mark.parametrize("again", [False, True])
@pytest.mark.parametrize("purge", [False, True])
def test_a_removal_on_a_slow_node_does_not_remove_a_recreated_store(
    database: Any, monkeypatch: pytest.MonkeyPatch, *, purge: bool, again: bool
) -> None:
    """The client has had its answer from another node, and uses the id again."""
    database.create_store("shop")
    remove = a.RemoveStore("shop", missing_ok=False, purge=purge)

    def on_another_node() -> None:
        answer(database, remove, carrying_out(database, remove), again=True)
        shop = database.create_store("shop") if purge else database.recover_store("shop")
        shop.append("s", NewEvent("Later"))

    def slow(*_: Any) -> None:
        monkeypatch.undo()
        Context().run(on_another_node)

    monkeypatch.setattr(stores, "_create_replica_from_log", slow)
    answer(database, remove, carrying_out(database, remove), again=again)
    assert [event.type for event in database.store("shop").read("s")] == ["Later"]


def test_a_repeated_erasure_from_the_trash_finishes_and_keeps_stores_removed_later(
    database: Any,
) -> None:
    def remove_one() -> None:
        database.create_store("shop")
        database.remove_store("shop")

    remove_one()
    remove_one()
    erase = a.EraseFromTrash("shop", None)
    begin(database, erase)
    remove_one()
    later = database.trash()[-1].incarnation
    answer(database, erase, carrying_out(database, erase), again=True)
    assert [found.incarnation for found in database.trash()] == [later]
    assert [path.name for path in node_of(database).layout.trash.iterdir()] == [f"shop.{later}"]


def test_a_delayed_update_does_not_undo_a_later_update(database: Any) -> None:
    database.create_store("shop")
    change = a.UpdateStore("shop", {"description": "first"})
    answer(database, change, carrying_out(database, change), again=True)
    database.update_store("shop", description="second")
    answer(database, change, carrying_out(database, change), again=False)
    assert database.store("shop").info().config.description == "second"


def trashed(database: Any) -> None:
    database.create_store("shop")
    database.remove_store("shop")


def test_an_erasure_that_another_node_finishes_includes_the_trash(database: Any) -> None:
    trashed(database)
    database.create_store("shop")
    begin(database, ERASE)
    life_after(database, ERASE)
    assert not node_of(database).catalog.trash()


@pytest.mark.parametrize("again", [False, True])
def test_an_erasure_on_a_slow_node_does_not_erase_a_later_store_in_the_trash(
    database: Any, monkeypatch: pytest.MonkeyPatch, *, again: bool
) -> None:
    """The slow node has recorded the removal, or gets the request after another one has."""
    database.create_store("shop")

    def on_another_node() -> None:
        life_after(database, ERASE)
        trashed(database)

    def slow(_: str) -> None:
        monkeypatch.undo()
        Context().run(on_another_node)

    if again:
        on_another_node()
    else:
        monkeypatch.setattr(reconcile, "hook", slow)
    answer(database, ERASE, carrying_out(database, ERASE), again=again)
    assert len(node_of(database).catalog.trash()) == 1


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_request_does_not_mistake_the_progress_of_another_request_for_its_own(
    database: Any, monkeypatch: pytest.MonkeyPatch, *, is_killed: bool
) -> None:
    """The removal finds a store whose creation was interrupted, and records StoreReady first."""
    begin(database, CREATE, b"another request")
    remove = a.RemoveStore("shop", missing_ok=False, purge=False)

    def on_another_node() -> None:
        assert life_after(database, remove) == ["Created", "Ready", "Removed"]
        database.recover_store("shop")

    def slow(step: str) -> None:
        if step == "noted StoreReady":
            monkeypatch.undo()
            Context().run(on_another_node)
            if is_killed:
                raise Killed

    monkeypatch.setattr(reconcile, "hook", slow)
    with suppress(Killed):
        answer(database, remove, carrying_out(database, remove), again=False)
    assert [event.type for event in database.audit(store_id="shop")][-1] == "StoreRecovered"


def test_a_recovery_in_place_of_the_default_store_is_answered_with_its_id(database: Any) -> None:
    trashed(database)
    recover = a.RecoverStore("shop", database._backend.default)
    assert carrying_out(database, recover)() == recover.as_
    assert answer(database, recover, carrying_out(database, recover), again=True) == recover.as_
