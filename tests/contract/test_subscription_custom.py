"""Custom metadata of a subscription, its exclusive creation, and a consumer's changing window."""

from typing import Any

import pytest

import pyesdb
from pyesdb import select
from tests.support.contract.consuming import SOON_S
from tests.support.contract.tools import new_events, one
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


def test_custom_metadata_lasts_until_it_is_changed(db: Any, tmp_path: Any) -> None:
    store, custom = db.create_store("shop"), {"owner": "billing", "n": 1 << 70}
    store.append("s", one())
    assert store.save_subscription("sub", select.everything, custom=custom).custom == custom
    store.save_subscription("sub", select.everything, custom=custom)
    assert store.save_subscription("sub", select.everything).custom == custom
    with pytest.raises(pyesdb.SubscriptionAlreadyExists):
        store.save_subscription("sub", select.everything, custom={"owner": "other"})
    with store.consume("sub") as consumer:
        consumer.ack(consumer.get(SOON_S))
    assert store.update_subscription("sub", max_retries=1).custom == custom
    assert store.reset_subscription("sub", after=0).custom == custom
    assert store.verify().ok
    db.backup_store("shop", tmp_path / "backup")
    db.restore_backup(tmp_path / "backup", as_="restored")
    assert [info.custom for info in db.store("restored").subscriptions()] == [custom]
    changed = store.update_subscription("sub", custom={"a": 1})
    assert (changed.custom, changed.settings["max_retries"]) == ({"a": 1}, 1)
    assert store.update_subscription("sub", custom=None).custom == {}


def test_bad_arguments_create_nothing(own_store: Any) -> None:
    for more in (
        {"custom": {"a": "x" * 20_000}},
        {"custom": [1]},
        {"exclusive": 1},
        {"exclusive": True, "exist_ok": True},
    ):
        with pytest.raises((pyesdb.RequestError, pyesdb.LimitExceeded)):
            own_store.save_subscription("sub", select.everything, **more)
    assert own_store.subscriptions() == []


def test_an_exclusive_creation_fails_for_an_identical_subscription(own_store: Any) -> None:
    own_store.save_subscription("sub", select.everything, exclusive=True)
    with pytest.raises(pyesdb.SubscriptionAlreadyExists, match="exists already"):
        own_store.save_subscription("sub", select.everything, exclusive=True)


def test_the_window_of_a_consumer_grows_and_shrinks(own_store: Any) -> None:
    own_store.append("s", new_events(9))
    own_store.save_subscription("sub", select.everything, order="none")
    with own_store.consume("sub", window=1) as consumer:
        held = [consumer.get(SOON_S)]
        with pytest.raises(pyesdb.WindowFull):
            consumer.get(SOON_S)
        consumer.set_window(5)
        held.append(consumer.get(SOON_S))
        assert own_store.subscription_info("sub").in_flight == 5
        consumer.set_window(2)
        until(lambda: equals(own_store.subscription_info("sub").in_flight, 2))
        with pytest.raises(pyesdb.WindowFull):
            consumer.get(SOON_S)
        consumer.set_window(None)
        held += [consumer.get(SOON_S) for _ in range(7)]
        assert sorted((e.version, e.attempt) for e in held) == [(n, 1) for n in range(9)]
        with pytest.raises(pyesdb.InvalidConfig):
            consumer.set_window(0)
