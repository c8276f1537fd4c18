"""A selector costs what its rarest part needs, and a lookup costs what it returns."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice, product
from pathlib import Path

import pytest

import pyesdb
from pyesdb import Append, AppendCondition, ConditionFailed, NewEvent, Selector, Store, select
from pyesdb.model.calls import queries as q
from pyesdb.model.selectors import Clause
from tests.support.growth import Row, at_two_sizes

MATCHES = 3
STREAMS = 70
"""More streams than a plan walks individually."""
RARE = {
    "tag": select.tags("rare"),
    "type": select.event_type("Rare"),
    "stream": select.stream("rare"),
    "type pattern": select.pattern(type="Ra*"),
    "prefix": select.pattern(stream="supplier-*"),
    "list of streams": Selector((Clause(streams=(*[f"supplier-{n}" for n in range(STREAMS)],)),)),
    "payload": select.payload({"rare": 1}),
}
COMMON = {
    "tag": select.tags("common"),
    "type": select.event_type("Common"),
    "stream": select.stream("ledger"),
    "type pattern": select.pattern(type="Co*"),
    "prefix": select.pattern(stream="order-*"),
    "list of streams": Selector(
        (
            Clause(
                streams=(
                    "ledger",
                    *[f"order-{n}" for n in range(STREAMS)],
                )
            ),
        )
    ),
    "payload": select.payload({"common": 1}),
    "nothing else": select.everything,
}
EXCLUSIVE = {"type", "type pattern"}, {"stream", "prefix", "list of streams"}
"""An event has one type and one stream, so no event matches a pair from one of these sets."""
IN_CONDITIONS = {"tag", "type", "stream", "list of streams", "nothing else"}


def common_event() -> NewEvent:
    return NewEvent("Common", {"common": 1}, tags=["common"])


def store_with_rare_events(folder: Path, size: int) -> Iterator[Store]:
    """The rare events are in the middle, so that a walk from either end passes common events."""
    with pyesdb.open(folder, durability="os") as db:
        store = db.create_store("shop", indexed_payload=["rare", "common"])

        def append_common(numbers: range) -> None:
            store.append("ledger", [common_event() for _ in numbers])
            store.append_many([Append(f"order-{n}", common_event()) for n in numbers])

        append_common(range(size // 4))
        for stream, type_ in product(["ledger", "order-0"] * MATCHES, ["Rare", "Common"]):
            store.append(stream, NewEvent(type_, {"common": 1, "rare": 1}, tags=["common", "rare"]))
        streams = ["rare"] * MATCHES + [f"supplier-{n}" for n in range(STREAMS)]
        store.append_many([Append(stream, common_event()) for stream in streams])
        append_common(range(size // 4, size // 2))
        for n in range(size // 40):
            store.record_snapshot("v1", f"order-{n}", 0, {})
        yield store


stores = at_two_sizes(store_with_rare_events, 2200)  # smaller stores take simpler paths


def read(selector: Selector, store: Store) -> None:
    assert len(store.read_all(select=selector).to_list()) >= MATCHES
    assert store.read_all(select=selector, backwards=True, limit=1).to_list()


def condition(selector: Selector, store: Store) -> None:
    with pytest.raises(ConditionFailed):
        store.append("audit", NewEvent("Seen"), condition=AppendCondition(selector))


def follower(selector: Selector, store: Store) -> None:
    with store.follow(select=selector) as events:
        assert len(list(islice(events, MATCHES))) == MATCHES


def subscription(selector: Selector, store: Store) -> None:
    """Poll as a consumer does. The number of a real consumer's polls depends on its timers."""
    store.save_subscription("mail", selector)
    backend = store._store()
    number = backend.ask(q.SubscriptionToConsume("mail")).number
    assert len(backend.ask(q.Poll(number, b"a", selector, 100, 0, 0, 0)).events) >= MATCHES
    store.remove_subscription("mail")


def build_pairs(use: Callable[[Selector, Store], None]) -> Iterator[Row]:
    for rare, common in product(RARE, COMMON):
        is_allowed = use is not condition or {rare, common} <= IN_CONDITIONS
        if is_allowed and not any({rare, common} <= kinds for kinds in EXCLUSIVE):
            operation = partial(use, RARE[rare] & COMMON[common])
            yield Row(f"{use.__name__}: rare {rare} with {common}", operation, runs=2)


def append_if_unchanged(store: Store) -> None:
    unchanged = AppendCondition(select.stream("ledger"), after=store.stats().position - 1)
    store.append("audit", NewEvent("Seen"), condition=unchanged)


ROWS = [
    *build_pairs(read),
    *build_pairs(condition),
    *build_pairs(follower),
    *build_pairs(subscription),
    Row(
        "the first of many matches",
        lambda store: store.read_all(select=COMMON["tag"] & COMMON["type"], limit=5).to_list(),
    ),
    Row(
        "the last of a large category",
        lambda store: store.read_all(select=COMMON["prefix"], backwards=True, limit=5).to_list(),
    ),
    Row("a condition with many matches", partial(condition, COMMON["tag"] & COMMON["type"])),
    Row("a condition on a long stream", append_if_unchanged),
    Row("streams with a prefix", lambda store: list(store.streams(prefix="supplier-"))),
    Row("snapshots of a stream", lambda store: store.list_snapshots(stream="order-1")),
    Row("an early state", lambda store: store.read("ledger", as_of=5).to_list()),
    Row(
        "an early state, backwards",
        lambda store: store.read("ledger", as_of=5, backwards=True).to_list(),
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("row", ROWS, ids=str)
def test_work_does_not_grow_with_the_other_events(row: Row, stores: dict[int, Store]) -> None:
    row.check(stores)
