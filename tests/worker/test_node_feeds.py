"""The node's side of a feed. The tests play the worker, and call the periodic check themselves."""

import gc
import os
import time
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.watching import feed as feed_module
from pyesdb.engine.node.watching import feeds, store_watch
from pyesdb.engine.node.watching.feed import Rights
from pyesdb.model import commands as c
from pyesdb.model.calls.administration import Pull
from pyesdb.model.calls.feeds import Credit, FedSubscription, FeedRequest, Pulled, Settlement
from pyesdb.server.calls.merged_feed import divide
from pyesdb.wire import codec
from tests.support.scale.tools import rests, runtime_of
from tests.support.waiting import equals, until

STORES = ["t-1", "t-2", "t-3", "t-4"]


@pytest.fixture
def db(monkeypatch: pytest.MonkeyPatch) -> Iterator[pyesdb.Database]:
    monkeypatch.setattr(store_watch, "CHECK_S", 3600)
    with pyesdb.open(":memory:") as database:
        for store_id in STORES:
            store = database.create_store(store_id, allow_redaction=True)
            store.save_subscription("notes", select.event_type("E"), ack_timeout=3600)
        yield database


class FakeWorker:
    """A worker with one consumer, and a projection of the type P."""

    def __init__(
        self, db: pyesdb.Database, token: str = "a", *, feed_count: int = 1, **rights: Any
    ) -> None:
        self.consumer, self.credit, self.notices = os.urandom(16), Credit(100, 100), 0
        rights = {"may_read": lambda _: True, "may_write": lambda _: True, **rights}
        self.client = feeds.FeedClient(node_of(db).feeds, lambda: Rights(token, **rights))
        self.client.notify = lambda: setattr(self, "notices", self.notices + 1)
        opens = FeedRequest("t-", (), b"", b"", frozenset({"P"}))
        first, *_ = divide(Pull(self.consumer, [], opens), feed_count, lambda _: 0)
        self.first_report = self.pull(opens=first.opens).report
        self.pull(
            subscriptions=[
                FedSubscription(id_, db.store(id_).info().incarnation, 0, 1, 0, True, True)
                for id_ in STORES
            ]
        )

    def pull(self, **fields: Any) -> Pulled:
        request = codec.decode_request(
            codec.encode_request(Pull(self.consumer, [self.credit], **fields))
        )
        assert isinstance(request, Pull)
        pulled = self.client.pull(request)
        assert pulled is not None
        return pulled

    def ack(self, store_id: str, *positions: int) -> Pulled:
        return self.pull(settlements=[Settlement(store_id, 0, 1, 0, positions, (), 5.0)])


def write(db: pyesdb.Database, store_id: str = "t-1", *types: str) -> int:
    events = [NewEvent(type_, {"secret": "x"}) for type_ in types or "E"]
    return db.store(store_id).append("s", events).token.applied


def claimed(pulled: Pulled) -> list[tuple[str, int]]:
    return [
        (commit.store_id, position)
        for commit in pulled.commits
        for claim in commit.claims
        for position in claim.positions
    ]


def named(pulled: Pulled) -> list[str]:
    return [store.store_id for store in pulled.report.stores]


def in_flight(db: pyesdb.Database, store_id: str = "t-1") -> int:
    return db.store(store_id).subscription_info("notes").in_flight


def check(db: pyesdb.Database, after_s: float = 0) -> None:
    node_of(db).feeds.check(time.monotonic() + after_s)


def test_an_append_with_its_claim_and_the_waiting_acks_is_one_entry(db: pyesdb.Database) -> None:
    worker = FakeWorker(db)
    first = write(db, "t-1", "E", "P", "Other")
    pulled = worker.pull()
    [commit] = pulled.commits
    assert (commit.after, commit.head, [row[3] for row in commit.events]) == (0, 3, ["E", "P"])
    assert (claimed(pulled), named(pulled), worker.notices) == ([("t-1", 1)], [], 1)
    worker.ack("t-1", 1)
    assert write(db) == first + 1
    pulled = worker.pull()
    assert (claimed(pulled), pulled.stored[0].acks, in_flight(db)) == ([("t-1", 4)], (1,), 1)


def test_a_store_commits_its_waiting_acks_before_it_closes(db: pyesdb.Database) -> None:
    worker = FakeWorker(db)
    write(db), write(db, "t-2")
    worker.ack("t-1", 1), worker.ack("t-2", 1)
    assert rests(db.store("t-1"))
    assert [(stored.store_id, stored.acks) for stored in worker.pull().stored] == [("t-1", (1,))]
    assert (in_flight(db), in_flight(db, "t-2")) == (0, 1)


def test_the_worker_polls_if_a_closing_store_cannot_commit_its_acks(
    db: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = FakeWorker(db)
    write(db)
    worker.ack("t-1", 1)
    applier = runtime_of(db.store("t-1")).applier
    monkeypatch.setattr(applier, "commit", Mock(side_effect=pyesdb.DiskFull("The disk is full.")))
    assert rests(db.store("t-1"))
    pulled = worker.pull()
    assert (pulled.stored, [other.must_poll for other in pulled.others]) == ([], [True])


@pytest.mark.parametrize("is_busy", [False, True])
def test_acks_are_delayed_only_on_a_busy_node_and_only_briefly(
    db: pyesdb.Database, *, is_busy: bool
) -> None:
    worker, hub = FakeWorker(db), node_of(db).feeds
    write(db)
    worker.ack("t-1", 1)
    now, append = time.monotonic(), c.append_events(bytes(16), [])
    for store_id in STORES[: feeds.BUSY_STORES - (not is_busy)]:
        hub.claims_for(store_id, [append])
    hub.check(now - 5)
    assert len(hub.feeds[0].pending) == is_busy
    hub._busy_until = now + 3600
    hub.check(now + 5)
    until(lambda: worker.pull().stored)
    assert in_flight(db) == 0


def test_each_waiting_ack_is_due_at_its_own_deadline(db: pyesdb.Database) -> None:
    FakeWorker(db)
    hub = node_of(db).feeds
    [feed] = hub.feeds
    with hub.mutex:
        for store_id, delay_s in ("t-1", 5.0), ("t-2", 2.0):
            feed.add_settlement(Settlement(store_id, 0, 1, 0, (1,), (), delay_s), 100.0)
        due = [[key.store_id for key in feed.take_due(now, 0)] for now in (101, 102, 104, 105)]
    assert due == [[], ["t-2"], [], ["t-1"]]


def test_nothing_is_claimed_beyond_the_credit(db: pyesdb.Database) -> None:
    worker = FakeWorker(db)
    worker.credit = Credit(2, 1)
    worker.pull()
    for store_id in "t-1", "t-1", "t-2", "t-3":
        write(db, store_id)
    pulled = worker.pull()
    assert claimed(pulled) == [("t-1", 1), ("t-2", 1)]
    assert [commit.store_id for commit in pulled.commits if commit.unclaimed] == ["t-1", "t-3"]


def test_a_full_queue_reports_changed_stores_without_their_events(
    db: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed_module, "QUEUE_BYTES_MAX", 1)
    worker = FakeWorker(db)
    for store_id in "t-1", "t-2", "t-2":
        write(db, store_id, "E", "P")
    pulled = worker.pull()
    assert (len(pulled.commits), named(pulled), in_flight(db, "t-2")) == (1, ["t-2"], 0)


@pytest.mark.parametrize(("feed_count", "queued"), [(1, 4), (2, 2), (4, 1)])
def test_the_parts_of_a_divided_feed_share_the_limit_of_the_queue(
    db: pyesdb.Database, monkeypatch: pytest.MonkeyPatch, feed_count: int, queued: int
) -> None:
    """The worker gets all parts in one answer."""
    monkeypatch.setattr(feed_module, "QUEUE_BYTES_MAX", 40_000)
    worker = FakeWorker(db, feed_count=feed_count)
    for store_id in STORES:
        db.store(store_id).append("s", NewEvent("E", bytes(10_000)))
    pulled = worker.pull()
    assert (len(claimed(pulled)), named(pulled)) == (queued, STORES[queued:])


@pytest.mark.parametrize("change", ["redact", "delete", "reset"])
def test_a_redaction_a_deletion_or_a_reset_drops_the_queued_events(
    db: pyesdb.Database, change: str
) -> None:
    worker, store = FakeWorker(db), db.store("t-1")
    write(db, "t-1", "E", "P")
    if change == "redact":
        store.redact(select.everything, data={"secret": None}, reason="a request")
    elif change == "delete":
        store.delete_stream("s")
    else:
        store.reset_subscription("notes", after=0)
    pulled = worker.pull()
    assert ([(c.after, c.events) for c in pulled.commits], named(pulled)) == ([(2, [])], ["t-1"])


def test_a_token_gets_and_claims_only_the_stores_that_it_may_access(db: pyesdb.Database) -> None:
    worker = FakeWorker(db, may_read=lambda id_: id_ != "t-1", may_write=lambda id_: id_ != "t-2")
    other = FakeWorker(db, "b")
    other.credit = Credit(0, 0)
    other.pull()
    for store_id in STORES[:3]:
        write(db, store_id, "E", "P")
    pulled = worker.pull(settlements=[Settlement(id_, 0, 1, 0, (1,)) for id_ in STORES[:2]])
    assert (claimed(pulled), node_of(db).feeds.feeds[0].pending) == ([("t-3", 1)], {})
    assert "t-1" not in repr((worker.first_report, pulled))
    assert len(other.pull().commits) == 3  # another token does not share the stores


def test_identical_workers_divide_the_stores_and_take_over_when_one_leaves(
    db: pyesdb.Database,
) -> None:
    workers = [FakeWorker(db), FakeWorker(db)]
    for store_id in STORES:
        write(db, store_id, "E", "P")
    answers = [worker.pull() for worker in workers]
    firsts = [{store_id for store_id, _ in claimed(pulled)} for pulled in answers]
    assert sorted([*firsts[0], *firsts[1]]) == STORES
    others = [(other.store_id, other.head, other.must_poll) for other in answers[0].others]
    assert others == [(store_id, 2, False) for store_id in sorted(firsts[1])]
    leaving = int(len(firsts[1]) >= 2)
    workers[leaving].client.close()
    pulled = workers[1 - leaving].pull()
    assert {other.store_id for other in pulled.others if other.must_poll} == firsts[leaving]
    assert [in_flight(db, store_id) for store_id in STORES] == [1] * 4  # the leases stay
    for store_id in STORES:
        db.store(store_id).append("other", NewEvent("E"))
    assert len(claimed(workers[1 - leaving].pull())) == 4


@pytest.mark.parametrize("end", ["stalls", "disconnects"])
def test_a_lost_worker_has_its_queued_claims_released_and_its_acks_stored(
    db: pyesdb.Database, end: str
) -> None:
    worker = FakeWorker(db)
    write(db, "t-1")
    worker.ack("t-1", 1)
    write(db, "t-2")
    if end == "disconnects":
        worker.client.close()
    check(db, feeds.STALLED_S + 1)
    until(lambda: equals((in_flight(db, "t-1"), in_flight(db, "t-2")), (0, 0)))
    write(db, "t-3")
    with db.store("t-2").consume("notes") as consumer:
        assert (next(consumer).attempt, in_flight(db, "t-3")) == (1, 0)
    if end == "stalls":
        pulled = worker.pull()
        assert named(pulled) == ["t-2"]
        assert "t-3" in [other.store_id for other in pulled.others if other.must_poll]


def test_a_claim_that_is_committed_after_its_feed_has_ended_is_released(
    db: pyesdb.Database,
) -> None:
    worker, node = FakeWorker(db), node_of(db)
    [claim] = node.feeds.claims_for("t-1", [c.append_events(bytes(16), [])])
    worker.client.close()
    write(db)
    node.runtime("t-1").submit(claim, 60)
    assert in_flight(db) == 1
    check(db)
    until(lambda: equals(in_flight(db), 0))


def test_a_feed_that_is_not_pulled_ends(db: pyesdb.Database) -> None:
    worker, hub = FakeWorker(db), node_of(db).feeds
    write(db)
    check(db, feeds.ABANDONED_S + 1)
    check(db, feeds.ABANDONED_S + feeds.ENDED_S + 2)
    assert (worker.client.pull(Pull(worker.consumer, [])), hub.is_active) == (None, False)


def test_a_new_feed_continues_at_the_cursor(db: pyesdb.Database) -> None:
    worker = FakeWorker(db)
    cursor = worker.pull().report.cursor
    write(db, "t-2")
    worker.pull()  # this answer is lost
    worker.consumer = worker.consumer[:8] + bytes(8)
    assert named(worker.pull(opens=FeedRequest("t-", (), cursor, b"", None))) == ["t-2"]
    write(db, "t-3")
    assert (len(worker.pull().commits), len(node_of(db).feeds.feeds)) == (1, 1)


def test_an_ack_is_stored_after_its_store_has_closed(db: pyesdb.Database) -> None:
    worker, node = FakeWorker(db), node_of(db)
    write(db)
    worker.pull()
    node.open_stores.close(node.runtime("t-1"))
    gc.collect()
    assert node.running("t-1") is None
    worker.ack("t-1", 1)
    check(db, 10)
    until(lambda: worker.pull().stored)
    assert in_flight(db) == 0


def test_an_ack_that_cannot_be_stored_makes_the_worker_poll(db: pyesdb.Database) -> None:
    worker = FakeWorker(db)
    write(db)
    worker.ack("t-1", 1)
    db.store("t-1").remove_subscription("notes")
    check(db)
    until(lambda: any(other.must_poll for other in worker.pull().others))


@pytest.mark.parametrize(
    "settlement",
    [
        Settlement("t-1", 0, 1, 0, (-1,)),
        Settlement("t-1", 0, 1, 0, (2**63,)),
        Settlement("t-1", 0, 1, 0, tuple(range(1001))),
        Settlement("t-1", -1, 1, 0, (1,)),
        Settlement("t-1", 0, 1, 0, (1,), (), float("nan")),
        Settlement("t-1", 0, 1, 0, (), (c.Nack(1, "retry", "", 2**63),)),
        Settlement("t-1", 0, 1, 0, (), (c.Nack(1, "retry", "x" * 2001, 0),)),
        Settlement("t-1", 0, 1, 0, (), (c.Nack(1, "eat", "", 0),)),
    ],
)
def test_a_malformed_settlement_is_refused(db: pyesdb.Database, settlement: Settlement) -> None:
    with pytest.raises(pyesdb.RequestError):
        FakeWorker(db).pull(settlements=[settlement])


@pytest.mark.parametrize("end", ["hangs", "disconnects"])
def test_other_workers_are_told_to_poll_when_the_holder_of_an_event_hangs_or_leaves(
    db: pyesdb.Database, end: str
) -> None:
    """An ack that is stored twice must not hide the event that was claimed in between."""
    worker, other, node = FakeWorker(db), FakeWorker(db), node_of(db)
    node.feeds.feeds[1].is_stalled = True  # so that `worker` is first
    write(db)
    worker.ack("t-1", 1)
    write(db)
    key = feed_module.SettlementKey("t-1", db.store("t-1").info().incarnation, 1, 0)
    node.feeds.feeds[0].on_stored(key, [1], [])
    worker.pull()
    assert not [one for one in other.pull().others if one.must_poll]
    if end == "hangs":
        check(db, feeds.HELD_S + 1)
    else:
        worker.client.close()
    assert [(one.store_id, one.must_poll) for one in other.pull().others] == [("t-1", True)]


def test_a_closing_node_stores_the_waiting_acks(db: pyesdb.Database) -> None:
    worker = FakeWorker(db)
    write(db)
    worker.ack("t-1", 1)
    node_of(db).feeds.close()
    until(lambda: equals(in_flight(db), 0))


def test_the_number_of_feeds_per_client_is_limited(db: pyesdb.Database) -> None:
    client, opens = FakeWorker(db).client, FeedRequest("", (), b"", b"", None)
    for _ in range(feeds.FEEDS_MAX - 1):
        client.pull(Pull(os.urandom(16), [], opens))
    assert client.has_feeds
    with pytest.raises(pyesdb.LimitExceeded):
        client.pull(Pull(os.urandom(16), [], opens))
    assert not client.has_feeds  # the refused worker needs a notice of every change
