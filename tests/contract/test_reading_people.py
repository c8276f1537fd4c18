"""`Store.read_person` returns the events that `erase_person` changes."""

import random
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.purging import erase_person

pytestmark = pytest.mark.restarted
FIELDS = [
    {"type": "Sent", "person": f"{role}.id", "personal": {f"{role}.name": ""}}
    for role in ("from", "to")
]
ADA, BOB, CY = ({"id": id_, "name": name} for id_, name in ((1, "Ada"), (11, "Bob"), (2, "Cyd")))


def sent(sender: object, receiver: object) -> NewEvent:
    return NewEvent("Sent", {"from": sender, "to": receiver})


def contents(store: Any) -> set[tuple[int, bytes]]:
    return {(event.position, event.data) for event in store.read_all(hidden=True)}


@pytest.mark.parametrize("seed", range(4))
def test_the_events_are_exactly_those_that_the_erasure_changes(db: Any, seed: int) -> None:
    store, choice = db.create_store("shop"), random.Random(seed).choice
    for _ in range(40):
        stream = choice(["person-1", "person-11", "mail", "deleted"])
        store.append(stream, choice([sent(choice([ADA, BOB]), choice([ADA, CY])), NewEvent("E")]))
    store.delete_stream("deleted")
    store.truncate_stream("person-1", before_version=2)
    arguments: dict[str, Any] = {"streams": ["person-1", "missing"], "fields": FIELDS}
    before = contents(store)
    positions = [event.position for event in store.read_person(1, **arguments)]
    assert contents(store) == before
    erase_person(store, "1", **arguments)
    assert positions == sorted(position for position, _ in before - contents(store))
    with pytest.raises(pyesdb.NotFound):
        store.read_person(1, **arguments)


def test_the_declared_fields_of_other_people_are_replaced(db: Any) -> None:
    store, guest = db.create_store("shop"), {"id": None, "name": "Guest"}
    store.append("mail", [sent(ADA, BOB), sent(BOB, ADA), sent(ADA, ADA), sent(ADA, guest)])
    store.append("person-1", [sent(BOB, CY), sent(BOB, guest), sent(guest, {"name": "Guest"})])
    db.freeze_store("shop")
    events = store.read_person(1, streams=["person-1"], fields=FIELDS)
    names = [(event.json()["from"]["name"], event.json()["to"]["name"]) for event in events]
    assert names == [("Ada", ""), ("", "Ada"), ("Ada", "Ada"), ("Ada", ""), *[("", "")] * 3]


def test_many_and_large_events_are_all_returned(db: Any) -> None:
    store = db.create_store("shop")
    store.append("person-1", [NewEvent("E") for _ in range(600)])
    for _ in range(8):
        store.append("person-1", NewEvent("Photo", "x" * 900_000))
    assert [e.version for e in store.read_person(1, streams=["person-1"])] == list(range(608))


def test_an_incomplete_result_needs_permission(db: Any) -> None:
    store = db.create_store("shop")
    store.append("mail", [sent(ADA, BOB), NewEvent("Sent", {"author": 1})])
    with pytest.raises(pyesdb.RequestError, match="position 2 has the person's id"):
        store.read_person(1, fields=FIELDS)
    assert len(store.read_person(1, fields=FIELDS, missing_ok=True)) == 1


@pytest.mark.parametrize("arguments", [{"streams": ["person-1"]}, {"fields": FIELDS}])
def test_a_forgotten_declaration_or_stream_is_refused_as_in_the_erasure(
    db: Any, arguments: dict[str, Any]
) -> None:
    store = db.create_store("shop")
    store.append("person-1", NewEvent("Registered", {"email": "ada@example.org"}))
    store.append("mail", sent({"id": 1, "name": "ada@example.org"}, BOB))
    with pytest.raises(pyesdb.RequestError, match="A personal value stays") as reading:
        store.read_person(1, **arguments)
    with pytest.raises(pyesdb.RequestError) as erasing:
        store.erase_person(1, **arguments, dry_run=True)
    assert str(reading.value) == str(erasing.value)
    before = contents(store)
    (event,) = store.read_person(1, **arguments, elsewhere_ok=True)
    erase_person(store, "1", **arguments, elsewhere_ok=True)
    assert [position for position, _ in before - contents(store)] == [event.position]


ORDERS = [{"type": "Ordered", "person": "customer", "personal": {"email": ""}}]


@pytest.mark.parametrize(
    ("id_field", "email"),
    [({"customer": None}, "ada@example.org"), ({}, "ada@example.org"), ({"customer": 2}, "")],
)
def test_the_only_role_in_a_named_stream_is_the_persons_unless_it_has_another_id(
    db: Any, id_field: dict[str, object], email: str
) -> None:
    store = db.create_store("shop")
    store.append("order-1", NewEvent("Ordered", {**id_field, "email": "ada@example.org"}))
    (event,) = store.read_person(1, streams=["order-1"], fields=ORDERS)
    assert event.json()["email"] == email


def test_a_value_elsewhere_in_a_returned_event_is_not_missing(db: Any) -> None:
    store = db.create_store("shop")
    order = {"customer": 1, "email": "ada@example.org", "note": "Write to ada@example.org"}
    store.append("order-1", NewEvent("Ordered", order))
    assert [event.json() for event in store.read_person(1, fields=ORDERS)] == [order]
    with pytest.raises(pyesdb.RequestError, match="elsewhere_ok"):
        store.erase_person(1, fields=ORDERS, dry_run=True)
    store.append("order-1", NewEvent("Mailed", {"to": "ada@example.org"}))
    with pytest.raises(pyesdb.RequestError, match="'Mailed' at position 2"):
        store.read_person(1, fields=ORDERS)


def test_a_customer_without_declared_fields_is_exported(db: Any) -> None:
    store = db.create_store("shop")
    for name in ("ada", "bob"):
        mail = {"to": f"{name}@example.org", "from": "shop@example.org"}
        store.append(f"person-{name}", NewEvent("Mailed", mail))
    (event,) = store.read_person("ada", streams=["person-ada"])
    assert event.json()["to"] == "ada@example.org"
