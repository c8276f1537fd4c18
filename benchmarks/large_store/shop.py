"""A shop's store of any size, and short calls whose answers are the same at every size.

It has many short, interleaved streams, one very long stream, and rare and common types and tags.
This module must also work with the last release.
"""

import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from itertools import islice

from pyesdb import Append, AppendCondition, NewEvent, Selector, Store, select

SUPPLIERS, TAX_CHANGES = 100, 10
EVENTS_MIN = 2000
_BATCH = 1000
_OPEN_ORDERS = 7
_STEPS = "Placed", "Paid", "Packed", "Shipped", "Delivered"


def generate(events: int) -> Iterator[Append]:
    """Yield the events. A quarter of them belongs to the stream "ledger"."""
    order_events = 0
    for number in range(events):
        tags = ["region:eu"]
        if number % (events // SUPPLIERS) == 1:
            stream, type_ = f"supplier-{number}", "Listed"
        elif number % (events // TAX_CHANGES) == 2:
            stream, type_ = "taxes", "TaxChanged"
        elif number % 4 == 0:
            stream, type_ = "ledger", "Booked" if number % 1000 else "Invoiced"
        else:
            turn, place = divmod(order_events, _OPEN_ORDERS)
            group, step = divmod(turn, len(_STEPS))
            order = group * _OPEN_ORDERS + place
            stream, type_ = f"order-{order}", _STEPS[step]
            tags.append(f"customer:{order // 3}")
            order_events += 1
        data = {"number": number, "cents": number * 37 % 9999, "note": f"{type_} by the web shop"}
        yield Append(stream, NewEvent(type_, data, tags=tags))


def append_all(store: Store, appends: Iterator[Append]) -> None:
    """Append in batches."""
    while batch := list(islice(appends, _BATCH)):
        store.append_many(batch)


def add_snapshots_and_deadlines(store: Store) -> None:
    """Add one snapshot and one deadline for each 1,000 events."""
    invoices = select.event_type("Invoiced")
    count = sum(1 for _ in store.read_all(select=invoices))
    for number in range(count):
        store.record_snapshot("v1", f"order-{number}", 0, {})
    store.save_subscription("remind", invoices)
    with store.consume("remind") as consumer:
        for event in islice(consumer, count):
            consumer.defer(event, until=timedelta(days=36_500))


def build_short_calls(store: Store) -> dict[str, Callable[[], object]]:
    """Return the calls by name. Their appends change no other call's answer."""
    common, customer = select.tags("region:eu"), select.tags("customer:5")
    taxes, paid = select.event_type("TaxChanged"), select.event_type("Paid")
    head = store.stats().position

    def read(selector: Selector, limit: int | None = None) -> Callable[[], object]:
        return lambda: store.read_all(select=selector, limit=limit).to_list()

    def append(condition: AppendCondition | None = None) -> Callable[[], object]:
        return lambda: store.append("audit", NewEvent("Seen"), condition=condition)

    return {
        "append": append(),
        "condition: a tag without new events": append(AppendCondition(customer, after=head)),
        "condition: a rare tag and a type": append(AppendCondition(customer & taxes)),
        "condition: the long stream": append(AppendCondition(select.stream("ledger"), after=head)),
        "condition: the long stream, a rare type": append(
            AppendCondition(select.stream("ledger") & taxes)
        ),
        "read: a short stream": lambda: store.read("order-20").to_list(),
        "read: an early state of the long stream": lambda: store.read("ledger", as_of=50).to_list(),
        "read: a rare tag": read(customer),
        "read: a rare tag, a common type": read(customer & paid),
        "read: a common tag, a rare type": read(common & taxes),
        "read: 20 of a common tag and type": read(common & paid, 20),
        "read: a small category": read(select.pattern(stream="supplier-*")),
        "read: 20 of a large category": read(select.pattern(stream="order-*"), 20),
        "streams with a prefix": lambda: list(store.streams(prefix="supplier-")),
        "snapshots of a stream": lambda: store.list_snapshots(stream="order-1"),
        "subscription_info": lambda: store.subscription_info("remind"),
    }


def measure_cpu_ms(call: Callable[[], object], repeats: int = 20) -> float:
    """Return the mean CPU time of a call in this process."""
    began = time.process_time()
    for _ in range(repeats):
        call()
    return (time.process_time() - began) * 1000 / repeats
