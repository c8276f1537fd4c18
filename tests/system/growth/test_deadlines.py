"""The statistics of a subscription cost the same, however many deadlines are pending."""

from collections.abc import Iterator
from datetime import timedelta
from itertools import islice
from pathlib import Path

import pytest

import pyesdb
from pyesdb import Append, NewEvent, Store, select
from pyesdb.model.calls import browsing as b
from pyesdb.model.calls import queries as q
from tests.support.growth import Row, at_two_sizes


def store_with_deadlines(folder: Path, size: int) -> Iterator[Store]:
    with pyesdb.open(folder, durability="os") as db:
        store = db.store()
        store.append_many([Append(f"order-{n}", NewEvent("Placed")) for n in range(size)])
        store.save_subscription("remind", select.everything)
        with store.consume("remind") as consumer:
            for event in islice(consumer, size):
                consumer.defer(event, until=timedelta(days=1))
        assert store.subscription_info("remind").deferred == size
        yield store


stores = at_two_sizes(store_with_deadlines, 100)
ROWS = [
    Row(
        "subscription_info",
        lambda store: store.subscription_info("remind"),
        covers=(q.SubscriptionNamed,),
    ),
    Row("subscriptions", Store.subscriptions, covers=(q.Subscriptions,)),
    Row(
        "the console's list",
        lambda store: store._store().ask(b.SubscriptionStates()),
        covers=(b.SubscriptionStates,),
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("row", ROWS, ids=str)
def test_work_does_not_grow_with_the_deadlines(row: Row, stores: dict[int, Store]) -> None:
    row.check(stores)
