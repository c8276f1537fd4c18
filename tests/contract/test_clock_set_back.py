"""API "Subscriptions": after a clock was set back, events are still delivered again."""

from typing import Any

import pytest

from pyesdb import NewEvent, select

pytestmark = pytest.mark.not_on(
    "replicated", reason="the time of an entry comes from the shared log"
)


def test_the_events_of_a_lost_consumer_are_redelivered_after_ack_timeout(
    open_db: Any, data_dir: Any, clock: Any
) -> None:
    db = open_db(data_dir, durability="os")
    store = db.store()
    store.append("s", NewEvent("Placed"))
    store.save_subscription("mails", select.everything, ack_timeout=60)
    with store.consume("mails") as lost, store.consume("mails") as consumer:
        assert lost.get(0).version == 0
        clock.move(hours=-1)
        assert consumer.get(0) is None
        clock.move(seconds=119)
        assert consumer.get(0) is None
        clock.move(seconds=2)
        assert consumer.get(0).attempt == 2


def test_created_keeps_advancing_after_the_clock_is_set_back(own_store: Any, clock: Any) -> None:
    first = own_store.append("s", NewEvent("A"))
    assert first.version == 0
    clock.move(hours=-1)
    for _ in range(3):
        own_store.append("s", NewEvent("B"))
        clock.move(seconds=10)
    created = [event.created for event in own_store.read("s")]
    assert [(moment - created[0]).total_seconds() for moment in created] == [0, 0, 5, 10]
