"""A client resends the request that opens a feed if its answer is lost, also to another node."""

import time

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.watching import store_watch
from pyesdb.engine.node.watching.feed import Rights
from pyesdb.engine.node.watching.feeds import FeedClient
from pyesdb.model import commands as c
from pyesdb.model.calls.administration import Pull
from pyesdb.model.calls.feeds import Credit, FeedRequest
from pyesdb.model.ids import uuid7_bytes


@pytest.mark.parametrize("is_connected", [True, False])
def test_closing_an_unused_feed_does_not_release_the_claims_made_through_another_node(
    monkeypatch: pytest.MonkeyPatch, *, is_connected: bool
) -> None:
    monkeypatch.setattr(store_watch, "CHECK_S", 3600)
    with pyesdb.open(":memory:") as db:
        store, node, consumer = db.create_store("t-1"), node_of(db), uuid7_bytes()
        store.save_subscription("notes", select.everything, ack_timeout=3600)
        client = FeedClient(node.feeds, lambda: Rights("a", lambda _: True, lambda _: True))
        client.pull(Pull(consumer, [Credit(1, 1)], FeedRequest("", (), b"", b"", frozenset())))
        if not is_connected:
            client.close()
        store.append("s", NewEvent("E"))
        claim = c.with_digest(c.ClaimNew, uuid7_bytes(), 1, 0, consumer, 1, True, ())
        node.runtime("t-1").submit(claim, 60)  # as if the other node had proposed it
        node.feeds.check(time.monotonic())
        store.append("s", NewEvent("E"))  # it follows whatever the check has queued
        assert store.subscription_info("notes").in_flight == 1
