"""A subscription continues under a new name, with another selector."""

from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from tests.support.contract.consuming import SOON_S

pytestmark = pytest.mark.slow
NARROW, WIDE = select.event_type("A"), select.event_type("A", "B")


def conflict(store: Any, name: str, **options: Any) -> str | None:
    with pytest.raises(pyesdb.SubscriptionAlreadyExists) as caught:
        store.save_subscription(name, NARROW, exist_ok=True, **options)
    return caught.value.replaced_by


def test_replacing_keeps_the_position_and_all_unacknowledged_events(
    db: Any, tmp_path: Path
) -> None:
    store = db.create_store("shop")
    for number, event_type in enumerate("BAAA"):
        store.append(f"s-{number}", NewEvent(event_type))
    store.save_subscription("old", NARROW, custom={"team": "billing"}, ack_timeout=600)
    with store.consume("old") as old:
        old.defer(old.get(SOON_S), until=timedelta(days=1))
        old.nack(old.get(SOON_S), action="park")
        in_flight = old.get(SOON_S)
        old.flush()
        for _ in range(2):
            info = store.save_subscription("new", WIDE, replaces="old", ack_timeout=700)
        assert (info.position, info.deferred, info.parked, info.in_flight) == (4, 1, 1, 1)
        assert (info.select, info.custom) == (WIDE, {"team": "billing"})
        assert info.settings["ack_timeout"] == 700
        store.append(in_flight.stream, [NewEvent("B"), NewEvent("A")])
        old.ack(in_flight)
        with pytest.raises(pyesdb.SubscriptionRemoved):
            old.get(SOON_S)
    store.update_subscription("new", max_retries=1)
    store.replay_parked("new")
    with store.consume("new") as new:
        assert sorted(new.get(SOON_S).position for _ in range(3)) == [3, 5, 6]
    assert [info.name for info in store.subscriptions()] == ["new"]
    assert store.verify().ok
    db.backup_store("shop", tmp_path / "backup")
    db.restore_backup(tmp_path / "backup", as_="restored", frozen=False)
    assert conflict(db.store("restored"), "old") == "new"


def test_replaced_names_cannot_be_reused_until_the_subscription_is_removed(own_store: Any) -> None:
    own_store.save_subscription("second", WIDE, replaces="first")  # this store never had "first"
    assert conflict(own_store, "first") == "second"
    assert conflict(own_store, "first", replaces="second") == "second"
    assert conflict(own_store, "rival", replaces="first") is None
    own_store.save_subscription("third", NARROW, replaces=["first", "second"])
    assert (
        conflict(own_store, "first") == conflict(own_store, "second", replaces="first") == "third"
    )
    own_store.remove_subscription("third")
    assert own_store.save_subscription("first", NARROW).position == 0


def test_an_existing_subscription_cannot_replace_another_one(own_store: Any) -> None:
    infos = [own_store.save_subscription(name, NARROW) for name in "ab"]
    assert conflict(own_store, "a", replaces="b") is None
    assert conflict(own_store, "c", replaces=["a", "b"]) is None
    assert own_store.subscriptions() == infos


def test_invalid_names_create_nothing(own_store: Any) -> None:
    for replaces in "new", "", 1, b"old", [None], [f"old-{number}" for number in range(17)]:
        with pytest.raises(pyesdb.RequestError):
            own_store.save_subscription("new", WIDE, replaces=replaces)
    assert own_store.subscriptions() == []
