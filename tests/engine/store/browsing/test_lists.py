"""Pages of types, streams, snapshots, subscriptions and parked events."""

from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import asdict, replace

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.browsing import bounds, lists
from pyesdb.model.calls import browsing as b


def all_of(ask: Any, query: Any, field: str) -> list[Any]:
    page = ask(query)
    found = list(getattr(page, field))
    while page.next is not None:
        page = ask(replace(query, after=page.next))
        found += getattr(page, field)
    return found


def counts(ask: Any) -> dict[str, int]:
    return {found.type: found.events for found in all_of(ask, b.EventTypes(limit=1), "types")}


def test_types_are_counted_again_after_a_scavenge(store: Any, ask: Any) -> None:
    store.append("kept", [NewEvent("A"), NewEvent("B")])
    store.append("gone", [NewEvent("A"), NewEvent("Erased")])
    assert counts(ask) == {"A": 2, "B": 1, "Erased": 1}
    store.delete_stream("gone")
    store.scavenge(rewrite=False)
    store.append("kept", [NewEvent("B")] * 2)
    assert counts(ask) == {"A": 1, "B": 3}


def test_a_repeated_count_reads_only_new_events(
    store: Any, ask: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.append("s", [NewEvent("A")] * 5)
    counts(ask)
    store.append("s", [NewEvent("A")] * 2)
    run, spans = Reader.all, []

    def noted(reader: Reader, name: str, *args: Any) -> Any:
        spans.extend([args[1:]] if name == "count_of_type" else [])
        return run(reader, name, *args)

    monkeypatch.setattr(Reader, "all", noted)
    assert (counts(ask), spans) == ({"A": 7}, [(5, 7)])


@pytest.mark.usefixtures("no_time")
def test_a_count_that_ran_out_of_time_is_continued(
    store: Any, ask: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lists, "COUNT_SPAN", 2)
    store.append("s", [NewEvent("A")] * 5)
    pages = [ask(b.EventTypes()) for _ in range(3)]
    assert [(page.types[0].events, page.exact) for page in pages] == [
        (2, False), (4, False), (5, True),
    ]  # fmt: skip


@pytest.mark.parametrize("is_slow", [False, True])
def test_streams_and_snapshots_come_in_pages(
    store: Any, ask: Any, monkeypatch: pytest.MonkeyPatch, request: Any, is_slow: bool
) -> None:
    def names(**more: Any) -> list[str]:
        return [row.stream for row in all_of(ask, b.StreamRows(limit=2, **more), "streams")]

    def snapshots(**more: Any) -> list[tuple[str, str, int]]:
        rows = all_of(ask, b.SnapshotRows(limit=2, **more), "snapshots")
        assert all(row.data_size == 1000 for row in rows)
        return [(row.stream, row.source, row.version) for row in rows]

    if is_slow:
        request.getfixturevalue("no_time")
        monkeypatch.setattr(bounds, "_STEP", 1)
    for name in ("a", "b/1", "b/1 x", "b/ü", "b/2", "c"):
        store.append(name, [NewEvent("E")] * 2)
    store.delete_stream("b/2")
    assert names() == ["a", "b/1", "b/1 x", "b/ü", "c"]
    assert names(prefix="b/", deleted=True) == ["b/1", "b/1 x", "b/2", "b/ü"]
    row = asdict(ask(b.StreamRows()).streams[0])
    assert row.items() <= asdict(store.stream_info("a")).items()
    keys = [(s, source, v) for s in ("a", "b/1", "c") for source in "xy" for v in (0, 1)]
    for stream, source, version in keys:
        store.record_snapshot(source, stream, version, bytes(1000))
    assert snapshots() == keys
    assert snapshots(stream="b/1") == keys[4:8]
    assert snapshots(source="y") == [key for key in keys if key[1] == "y"]


def park(store: Any, reasons: dict[int, str], others: int = 0) -> None:
    """Park the events at some positions, and acknowledge this many other events."""
    with store.consume("billing") as consumer:
        for _ in range(len(reasons) + others):
            event = next(consumer)
            if event.position in reasons:
                consumer.nack(event, action="park", reason=reasons[event.position])
            else:
                consumer.ack(event)


def test_parked_events_are_grouped_by_reason(store: Any, ask: Any, request: Any) -> None:
    store.save_subscription("billing", select.everything, order="none")
    store.append("s", [NewEvent("E", {"n": n}) for n in range(6)])
    park(store, {1: "rare", 2: "often", 4: "often", 5: "often"}, others=2)
    summary = ask(b.ParkedGroups("billing"))
    often, rare = summary.groups
    assert (often.reason, often.count, often.first, often.last) == ("often", 3, 2, 5)
    assert (rare.count, summary.exact, ask(b.ParkedGroups("billing", 1)).others) == (1, True, 1)
    assert all_of(ask, b.ParkedPositions("billing", often.key, limit=2), "positions") == [2, 4, 5]
    parked = all_of(ask, b.ParkedPreviews("billing", limit=3), "events")
    assert [(one.event.data, one.reason, one.attempts, one.parked) for one in parked] == [
        (one.event.data, one.reason, one.attempts, one.parked) for one in store.parked("billing")
    ]
    assert ask(b.SubscriptionStates("billing")).subscriptions[0].last_reason == "often"
    with pytest.raises(pyesdb.SubscriptionNotFound, match=r"^.{,400}$"):
        ask(b.ParkedGroups("other" * 10_000))
    request.getfixturevalue("no_time")
    assert not ask(b.ParkedGroups("billing")).exact


def test_a_parked_event_reports_how_many_events_wait_for_it(store: Any, ask: Any) -> None:
    store.save_subscription("billing", select.everything)
    store.save_subscription("idle", select.everything)
    store.append("s", [NewEvent("E")] * 4)
    park(store, {2: "broken"}, others=1)
    found = ask(b.DeliveriesOf((3, 2, 1)))
    assert [(one.position, one.subscription, one.state, one.blocked) for one in found] == [
        (2, "billing", "parked", 2),
        (3, "billing", "waiting", 0),
    ]
    assert ask(b.SubscriptionStates("billing")).subscriptions[0].waiting_since is None


def test_lag_in_time_is_the_age_of_the_oldest_selected_event(
    store: Any, ask: Any, clock: Any
) -> None:
    def waiting() -> list[Any]:
        states = all_of(ask, b.SubscriptionStates(limit=1), "subscriptions")
        assert [state.info for state in states] == store.subscriptions()
        return [state.waiting_since for state in states]

    store.save_subscription("billing", select.event_type("Paid"))
    store.save_subscription("rare", select.event_type("Never"))
    for kind in ("Other", "Paid", "Paid"):
        clock.move(minutes=1)
        store.append("s", NewEvent(kind))
    _, first, second = (event.created for event in store.read("s"))
    assert waiting() == [first, None]
    with store.consume("billing") as consumer:
        event = next(consumer)
        assert waiting() == [first, None]
        consumer.ack(event)
    assert waiting() == [second, None]


def test_retries_are_listed_and_counted_up_to_their_limits(store: Any, ask: Any) -> None:
    store.save_subscription("billing", select.everything, order="none", window=3000)
    store.append("s", [NewEvent("E")] * 1100)
    store.append("s", [NewEvent("E")] * 1100)
    for failures, count in ((25, 25), (1100, 1000)):
        with store.consume("billing") as consumer:  # its other events return to the queue
            for event in [next(consumer) for _ in range(2100)][:failures]:
                consumer.nack(event, reason="down", delay=3600)
        info = ask(b.SubscriptionStates("billing")).subscriptions[0].info
        assert (info.retrying, len(info.retries)) == (count, 20)
        positions = [retry.position for retry in info.retries]
        assert positions == sorted(positions)


def test_a_page_of_subscriptions_counts_the_size_of_their_errors(store: Any, ask: Any) -> None:
    store.append("s", [NewEvent("E")] * 20)
    for name in "abcdefghi":
        store.save_subscription(name, select.everything, order="none")
        with store.consume(name) as consumer:
            for _ in range(20):
                consumer.nack(next(consumer), reason="\N{BOMB}" * 2000, delay=3600)
    assert ask(b.SubscriptionStates()).next == "g"


def test_the_deadlines_of_a_stream_are_listed_by_time(store: Any, ask: Any, clock: Any) -> None:
    for stream, kind in (("s", "Placed"), ("s", "Billed"), ("other", "Placed")):
        store.append(stream, NewEvent(kind))
    created = store.read("s").first().created
    for name, hours in (("billing", (4, 1, 2)), ("mail", (3, 5, 2))):
        store.save_subscription(name, select.everything)
        with store.consume(name) as consumer:
            for hour in hours:
                consumer.defer(next(consumer), until=created + timedelta(hours=hour))
    assert ask(b.DeadlinesOf("s", limit=2)) == b.DeadlineList(
        [
            b.PendingDeadline(2, "Billed", "billing", created + timedelta(hours=1)),
            b.PendingDeadline(1, "Placed", "mail", created + timedelta(hours=3)),
        ],
        4,
    )
    assert ask(b.DeadlinesOf("missing")) == b.DeadlineList([], 0)

    clock.move(minutes=90)
    with store.consume("billing") as consumer:
        assert next(consumer).position == 2
    assert ask(b.DeadlinesOf("s")).deadlines[0] == b.PendingDeadline(2, "Billed", "billing", None)
    with store.consume("billing") as consumer:
        consumer.ack(next(consumer))
    store.reset_subscription("mail", after="end")
    assert [(one.position, one.subscription) for one in ask(b.DeadlinesOf("s")).deadlines] == [
        (1, "billing")
    ]
