"""A selector is refused if a stored event lacks a selected tag that its class has got since."""

from dataclasses import dataclass
from typing import Any

import pytest

from pyesdb import AsyncStore, Decider, EventTypes, IncompleteState, NewEvent, Store, select


@dataclass
class Ordered:
    customer: str
    total: int
    coupon: str = ""


@dataclass
class Noted:
    customer: str
    total: int = 0


DEBTS = Decider(initial=int, evolve=lambda debt, event: debt + event.total)
ADA = select.tags("customer:ada")


def of_customer(event: Any) -> list[str]:
    return [f"customer:{event.customer}"]


def typed(db: Any, store: Any, tags: Any = of_customer) -> Any:
    types = EventTypes()
    types.add(Ordered, tags=tags)
    types.add(Ordered, name="Bought")
    types.add(Noted, tags=of_customer)
    return db.store(store.id, types=types)


def old(customer: str, *tags: str, name: str = "Ordered") -> NewEvent:
    return NewEvent(name, {"customer": customer, "total": 900}, tags=tags)


@pytest.mark.parametrize("name", ["Ordered", "Bought"])
@pytest.mark.parametrize(
    "selector",
    [ADA, ADA & select.event_type(Ordered), ADA & select.stream("old"), select.tags("x") | ADA],
    ids=["tag", "class", "stream", "alternative"],
)
def test_a_selector_that_would_miss_an_event_is_refused(
    db: Any, own_store: Any, selector: Any, name: str
) -> None:
    own_store.append("old", [old("bob", name=name), old("ada", name=name)])
    own_store.truncate_stream("old", before_version=2)  # a selector sees hidden events
    store = typed(db, own_store)
    with pytest.raises(IncompleteState, match=f"'{name}' at position 2 lacks") as caught:
        store.handle(DEBTS, selector, lambda _: Ordered("ada", 900))
    assert "ada" not in str(caught.value)
    assert own_store.read_all(hidden=True).to_list()[-1].position == 2
    for as_of in None, 2:
        with pytest.raises(IncompleteState):
            store.state(DEBTS, selector, as_of=as_of)
    assert store.state(DEBTS, selector, as_of=1).state == 0


def test_the_oldest_event_of_a_rare_type_is_found(db: Any, own_store: Any) -> None:
    store = typed(db, own_store)
    store.append("notes", [Noted("bob") for _ in range(50)])
    own_store.append("old", old("ada"))
    with pytest.raises(IncompleteState):
        store.state(DEBTS, ADA)


@pytest.mark.parametrize(
    ("selector", "debt"),
    [
        (select.event_type(Ordered), 1800),
        (select.event_type(Ordered) | ADA, 1800),
        (select.tags("customer:eve"), 0),
        (select.tags("shop"), 900),
        (ADA & select.event_type(Noted), 0),
        (ADA & select.stream("new"), 0),
        (ADA & select.tags("shop"), 0),
        (ADA & select.tags("customer:bob"), 0),
    ],
)
def test_a_selector_that_misses_nothing_is_accepted(
    db: Any, own_store: Any, selector: Any, debt: int
) -> None:
    own_store.append("old", [old("ada"), old("bob", "shop")])
    assert typed(db, own_store).handle(DEBTS, selector, lambda _: None).state == debt


def test_a_tag_that_old_events_would_not_get_is_accepted(db: Any, own_store: Any) -> None:
    own_store.append("old", [old("ada"), NewEvent("Noted", "not its class")])
    store = typed(db, own_store, lambda order: [f"coupon:{order.coupon}"] if order.coupon else [])
    assert store.handle(DEBTS, select.tags("coupon:a"), lambda _: Ordered("ada", 5, "a")).state == 5


def test_an_erased_event_ends_the_refusal(db: Any, own_store: Any) -> None:
    own_store.append("old", old("ada"))
    store = typed(db, own_store)
    with pytest.raises(IncompleteState):
        store.state(DEBTS, ADA)
    own_store.delete_stream("old")
    own_store.scavenge()
    assert store.state(DEBTS, ADA).state == 0


def test_a_redacted_event_keeps_the_tags_of_its_original_values(db: Any) -> None:
    store = typed(db, db.create_store("shop", allow_redaction=True), lambda o: [f"c:{o.coupon}"])
    store.append("old", Ordered("ada", 900, "a"))
    store.redact(select.stream("old"), data={"coupon": "none"}, reason="request 1")
    assert store.state(DEBTS, select.tags("c:none")).state == 0


def test_a_new_store_with_the_same_id_is_compared_again(db: Any) -> None:
    types = EventTypes()
    types.add(Ordered, tags=of_customer)
    db.create_store("shop")
    assert db.store("shop", types=types).state(DEBTS, ADA).state == 0
    db.remove_store("shop", purge=True)
    db.create_store("shop").append("old", old("ada"))
    with pytest.raises(IncompleteState):
        db.store("shop", types=types).state(DEBTS, ADA)


@pytest.mark.parametrize("tags", [["customer:bob"], []], ids=["complete", "scanned"])
def test_only_the_first_command_of_a_store_has_further_reads(
    db: Any, own_store: Any, monkeypatch: pytest.MonkeyPatch, tags: list[str]
) -> None:
    own_store.append("old", old("bob", *tags))
    types = EventTypes()
    types.add(Ordered, tags=of_customer)
    types.add(Noted, tags=of_customer)
    reads: list[object] = []
    for cls in Store, AsyncStore:
        begin = cls._begin_read
        monkeypatch.setattr(cls, "_begin_read", lambda *a, f=begin: reads.append(a) or f(*a))

    def count_reads(event: Any) -> int:
        reads.clear()
        selector = select.event_type(type(event)) & select.tags(*of_customer(event))
        db.store(own_store.id, types=types).handle(DEBTS, selector, lambda _: event)
        return len(reads)

    events = Ordered("ada", 1), Ordered("eve", 1), Noted("ada")
    assert [count_reads(event) for event in events] == [2 if tags else 3, 1, 1]
