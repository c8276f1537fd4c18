"""A group loses, parks and holds up no event that its consumers can handle."""

from itertools import islice
from typing import Any

import pytest

from pyesdb import Append, NewEvent
from tests.support.kurrent.groups import Collector, figures, numbered, taken
from tests.support.kurrent.server import official
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow
official()


def join(client: Any, source: str, buffer: int = 1) -> Any:
    """Connect to the group `g`. Each ack is sent at once."""
    options = {"event_buffer_size": buffer, "max_ack_batch_size": 1, "stopping_grace": 0}
    if source == "$all":
        return client.read_subscription_to_all("g", **options)
    return client.read_subscription_to_stream("g", source, **options)


def append_orders(native: Any, count: int, streams: int) -> None:
    """Append numbered events to `order-N` in turn, and a link to each of them to `links`."""
    native.append_many(Append(f"order-{n % streams}", NewEvent("E", n)) for n in range(count))
    links = [NewEvent("$>", b"%d@order-%d" % divmod(n, streams)) for n in range(count)]
    native.append("links", links)


@pytest.mark.parametrize(
    ("source", "how"),
    [("s-1", "delete"), ("s-1", "tombstone"), ("$ce-s", "max_count"), ("$et-Counted", "delete")],
)
def test_events_written_after_the_group_are_delivered_although_hidden(
    client: Any, native: Any, source: str, how: str
) -> None:
    native.append("s-1", numbered(0, 2))
    client.create_subscription_to_stream("g", source, resolve_links=True)
    native.append("s-1", numbered(2, 6))
    if how == "max_count":
        native.set_stream_metadata("s-1", max_count=1)
    else:
        getattr(native, f"{how}_stream")("s-1")
    native.scavenge()
    client.update_subscription_to_stream("g", source, max_retry_count=3)
    with Collector(join(client, source, 2)) as consumer:
        until(lambda: equals(figures(native, f"{source}::g"), (0, 0, 0)))
    assert [int(event.data) for event in consumer.events] == [2, 3, 4, 5]


def test_an_event_is_retried_after_its_stream_was_deleted(client: Any, native: Any) -> None:
    native.append("s", numbered(0, 1))
    client.create_subscription_to_stream("g", "s")
    with join(client, "s") as group:
        first = next(group)
        native.delete_stream("s")
        native.append("s", numbered(1, 2))
        group.nack(first, "retry")
        assert taken(group, 1) == [(0, 1)]


@pytest.mark.parametrize(("strategy", "retries"), [("RoundRobin", 0), ("Pinned", 1)])
def test_a_closed_connection_parks_nothing(
    client: Any, native: Any, strategy: str, retries: int
) -> None:
    native.append("s", numbered(0, 20))
    client.create_subscription_to_stream(
        "g", "s", consumer_strategy=strategy, max_retry_count=retries, message_timeout=600
    )
    for _ in range(3):
        with join(client, "s", 2) as group:
            assert [event.data for event in islice(group, 2)] == [b"0", b"1"]
        until(lambda: equals(figures(native, "s::g")[1], 0))
    assert figures(native, "s::g") == (20, 0, 0)


def test_a_late_ack_settles_a_parked_event(client: Any, native: Any) -> None:
    native.append("s", numbered(0, 1))
    client.create_subscription_to_stream("g", "s", max_retry_count=0, message_timeout=0.1)
    with join(client, "s") as group:
        late = next(group)
        until(lambda: equals(figures(native, "s::g"), (0, 0, 1)))
        group.ack(late)
        native.append("s", numbered(1, 2))
        assert taken(group, 1) == [(1, 0)]
        until(lambda: equals(figures(native, "s::g")[:2], (0, 0)))
    assert 0 not in [parked.event.version for parked in native.parked("s::g")]


@pytest.mark.parametrize("action", ["ack", "skip"])
def test_a_late_ack_or_nack_settles_an_event_that_another_connection_holds(
    client: Any, native: Any, action: str
) -> None:
    client.create_subscription_to_stream(
        "g", "s", consumer_strategy="RoundRobin", max_retry_count=1000, message_timeout=0.1
    )
    with join(client, "s") as slow, join(client, "s") as other:
        native.append("s", numbered(0, 1))
        late = next(slow)
        assert next(other).retry_count == 1
        if action == "ack":
            slow.ack(late)
        else:
            slow.nack(late, action)
        until(lambda: equals(figures(native, "s::g"), (0, 0, 0)))


@pytest.mark.parametrize(
    ("strategy", "source"),
    [("Pinned", "$ce-order"), ("Pinned", "links"), ("PinnedByCorrelation", "$ce-order")],
)
def test_a_stuck_pinned_consumer_delays_only_its_streams(
    client: Any, native: Any, strategy: str, source: str
) -> None:
    client.create_subscription_to_stream(
        "g", source, consumer_strategy=strategy, resolve_links=True, message_timeout=600
    )
    with Collector(join(client, source, 5)) as healthy:
        with join(client, source) as stuck:
            append_orders(native, 200, 50)
            next(stuck)
            until(lambda: any(int(event.data) >= 150 for event in healthy.events))
        until(lambda: equals(figures(native, f"{source}::g"), (0, 0, 0)))
    numbers = [int(event.data) for event in healthy.events]
    for stream in range(50):
        assert [n for n in numbers if n % 50 == stream] == list(range(stream, 200, 50))


@pytest.mark.parametrize(
    ("strategy", "resolve_links"),
    [("Pinned", False), ("PinnedByCorrelation", False), ("PinnedByCorrelation", True)],
)
def test_links_are_pinned_by_their_target_stream(
    client: Any, native: Any, strategy: str, resolve_links: bool
) -> None:
    def key_of(event: Any) -> bytes:
        return event.metadata if resolve_links else event.data.partition(b"@")[2]

    client.create_subscription_to_stream(
        "g", "links", consumer_strategy=strategy, resolve_links=resolve_links
    )
    native.append_many(
        Append(f"order-{n % 40}", NewEvent("E", metadata={"$correlationId": f"c{n // 2}"}))
        for n in range(80)
    )
    with Collector(join(client, "links", 9)) as first, Collector(join(client, "links", 9)) as other:
        native.append("links", [NewEvent("$>", b"%d@order-%d" % divmod(n, 40)) for n in range(80)])
        until(lambda: equals(figures(native, "links::g"), (0, 0, 0)))
    assert 0 < len(first.events) < len(first.events + other.events) == 80
    assert set(map(key_of, first.events)).isdisjoint(map(key_of, other.events))


@pytest.mark.parametrize("strategy", ["Pinned", "PinnedByCorrelation"])
def test_a_retried_event_is_delivered_before_queued_events(
    client: Any, native: Any, strategy: str
) -> None:
    native.append("s", numbered(0, 4))
    client.create_subscription_to_stream("g", "s", consumer_strategy=strategy, message_timeout=600)
    with join(client, "s") as group:
        first = next(group)
        with join(client, "s"):
            until(lambda: equals(figures(native, "s::g"), (0, 4, 0)))
        until(lambda: equals(len(client.get_subscription_info("g", "s").connections), 1))
        group.nack(first, "retry")
        assert taken(group, 4) == [(0, 1), (1, 0), (2, 0), (3, 0)]


def test_a_retried_event_is_delivered_first_in_a_filtered_group(client: Any, native: Any) -> None:
    native.append("s", numbered(0, 300, "Common") + numbered(0, 3, "Rare"))
    client.create_subscription_to_all("g", filter_exclude=["Com.*"], message_timeout=600)
    with join(client, "$all") as group:
        assert taken(group, 1, "retry") + taken(group, 3) == [(0, 0), (0, 1), (1, 0), (2, 0)]
