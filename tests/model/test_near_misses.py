"""Warnings about the events and values that a filter or a redaction nearly matches."""

from collections.abc import Iterator
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, Selector, select
from pyesdb.model.near_misses import explain_misses

EVENTS: list[tuple[str, dict[str, Any]]] = [
    ("inv-1", {"customer": {"id": 7, "zip": "123", "email": "ada@example.org"}, "paid": True}),
    ("inv-2", {"customer": {"id": "7", "zip": "123"}, "paid": "true"}),
    ("booking", {"guests": [{"name": "Ada"}, {"name": "Bob"}], "emails": ["ada@example.org"]}),
    ("a*", {"*": "x", "$.a": 1, "a": 1, "note": "5*"}),
    ("ab", {"b": "x", "a": 1, "note": "55"}),
]


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[pyesdb.Store]:
    with pyesdb.open(tmp_path_factory.mktemp("near") / "data", durability="os") as db:
        store = db.create_store("shop", allow_redaction=True, indexed_payload=["customer.id"])
        for stream, data in EVENTS:
            store.append(stream, NewEvent("Noted", data, tags=[f"of:{stream}"], metadata={"IP": 1}))
        store.append("binary", NewEvent("Scanned", b"\xff"))
        yield store


def warnings_of(shop: pyesdb.Store, target: Selector | int, **values: Any) -> tuple[str, ...]:
    return shop.redact(target, dry_run=True, **values).warnings


def payload(path: str, value: object) -> Selector:
    return select.payload({path: value})


@pytest.mark.parametrize(
    ("selector", "advice"),
    [
        (payload("customer.id", 7), """skips 1 event that it nearly matches. The value of """),
        (payload("customer.id", 7), """write 'customer.id="7"'."""),
        (payload("customer.id", "7"), "is 7, not a text"),
        (payload("paid", True), """'paid="true"'"""),
        (select.payload({"customer.id": 7, "customer.zip": 123}) & select.stream("inv-2"), "zip="),
        (payload("guests.*.name", "Bob"), "Select them by their positions: 3."),
        (payload("guests[*].name", "Bob"), "positions: 3."),
        (payload("guests[].name", "Bob"), "positions: 3."),
        (payload("guests.0.name", "Ada"), "positions: 3."),
        (payload("guests.name", "Ada"), "positions: 3."),
        (payload("emails", "ada@example.org"), "positions: 3."),
        (payload("customer.email", "*@example.org"), "positions: 1."),
        (payload("$.customer.zip", "123"), "skips 2 events"),
        (payload("$['customer']['zip']", "123"), "as customer.zip."),
        (payload("/customer/zip", "123"), "as customer.zip."),
        (payload("data.customer.zip", "123"), "as customer.zip."),
        (
            payload("Customer.ZIP", 123),
            """as customer.zip. The value of customer.zip is the text""",
        ),
        (payload("custmer.id", 7), "path custmer.id matches no value"),
        (payload("guests.*.name", "Eve"), "no wildcards"),
        (select.stream("inv-*"), "Use --prefix inv-, or select.pattern(stream='inv-*')."),
        (select.event_type("Scan*"), "select.pattern(type='Scan*')"),
        (select.tags("of:inv*"), "positions: 1 2."),
    ],
)
def test_the_warning_for_a_selector_that_nearly_matches_suggests_the_correct_form(
    shop: pyesdb.Store, selector: Selector, advice: str
) -> None:
    [warning] = explain_misses(selector, lambda wider: shop.read_all(select=wider))
    assert advice in warning
    assert warning in warnings_of(shop, selector, data={"*": 0})


@pytest.mark.parametrize(
    "selector",
    [
        payload("customer.id", 7) | payload("customer.id", "7"),
        payload("customer.id", 7) & select.pattern(stream="*-1"),
        payload("customer.id", 8),
        payload("customer.id", 7) & select.stream("empty"),
        payload("*", "x"),
        payload("$.a", 1),
        payload("note", "5*"),
        select.stream("a*"),
        select.tags("of:a*"),
        select.everything,
        pyesdb.Query(payload("customer.id", number) for number in range(100, 300)),
    ],
)
def test_an_exact_match_and_a_clear_miss_get_no_warning(
    shop: pyesdb.Store, selector: Selector
) -> None:
    assert warnings_of(shop, selector, data={"*": 0}) == ()


def test_a_filter_with_matches_needs_no_scan(shop: pyesdb.Store) -> None:
    searched: list[Selector] = []
    selector = payload("customer.id", 7)
    selected = list(shop.read_all(select=selector))
    explain_misses(selector, lambda wider: searched.append(wider) or (), selected)
    assert searched == [payload("customer.id", "7")]


@pytest.mark.parametrize(
    ("path", "advice"),
    [
        ("guests[*].name", "Write it as guests.*.name."),
        ("$.guests[1].name", "Write it as guests.1.name."),
        ("guests.name", "Write it as guests.*.name."),
        ("data.emails", "Write it as emails."),
        ("gests", "Check its spelling."),
    ],
)
def test_a_path_that_no_event_has_gets_a_warning(
    shop: pyesdb.Store, path: str, advice: str
) -> None:
    assert warnings_of(shop, 3, data={path: 0}, metadata={"ip": 0}) == (
        f"No selected event has the path {path} in its data. {advice}",
        "No selected event has the path ip in its metadata. Write it as IP.",
    )


def test_a_value_that_is_already_replaced_gets_no_warning(shop: pyesdb.Store) -> None:
    assert warnings_of(shop, select.everything, data={"a": 1, "guests.*.name": "Ada"}) == ()
