"""Followers that sleep through other events still get each of their own, once and in order."""

from contextlib import ExitStack
from typing import Any

import pytest

from pyesdb import NewEvent, select
from tests.support.followers import collecting
from tests.support.waiting import equals, until

pytestmark = pytest.mark.smoke

SELECTORS = [
    select.stream("cart-1"),
    select.stream("$events"),
    select.stream("cart-2") | select.event_type("Paid"),
    select.tags("eu", "customer:7"),
    select.pattern(stream="cart-*"),
    select.pattern(stream="*-2"),
    select.pattern(type="Pa*"),
    select.payload({"name": "Ada"}) & select.stream("order-1"),
]


def test_each_kind_of_selector_is_woken_across_deletions_and_redactions(db: Any) -> None:
    store = db.create_store("shop", allow_redaction=True)
    with ExitStack() as stack:
        followers = [store.follow(selector) for selector in SELECTORS]
        received = [stack.enter_context(collecting(store, follower)) for follower in followers]

        def append(stream: str | None, event: NewEvent) -> None:
            store.append(stream, event)
            stored = [
                [e.position for e in store.read_all(select=each, hidden=True)] for each in SELECTORS
            ]
            until(lambda: equals([[e.position for e in events] for events in received], stored))

        append("other", NewEvent("Noted"))
        append("cart-1", NewEvent("Added", {"email": "ada@example.com"}))
        append("order-1", NewEvent("Paid", {"name": "Ada"}))
        store.redact(select.stream("cart-1"), data={"email": "***"}, reason="test")
        append(None, NewEvent("Noted", tags=["customer:7", "eu"]))
        store.delete_stream("cart-1")
        append("cart-2", NewEvent("Added", tags=["customer:7"]))
        append("cart-1", NewEvent("Added"))
        append("other", NewEvent("Noted"))
        assert all(received)
        head = store.stats().position
        until(lambda: equals({(f.position, f.caught_up) for f in followers}, {(head, True)}))
