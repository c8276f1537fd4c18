"""Persistent subscriptions, through the official Python client."""

import signal
from itertools import islice
from pathlib import Path
from queue import Queue
from typing import Any
from uuid import uuid4

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from tests.support.kurrent.groups import Collector, figures, numbered, taken
from tests.support.kurrent.server import (
    KurrentServer,
    event,
    kurrent_server,
    new_store,
    official,
)
from tests.support.programs import library
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow
errors = official().exceptions
ANY = official().StreamState.ANY


def test_a_group_delivers_old_and_new_events_and_remembers_acks(client: Any, native: Any) -> None:
    native.append("s", numbered(0, 3))
    native.append("other", numbered(90, 91))
    client.create_subscription_to_stream("g", "s", stream_position=1)
    with pytest.raises(errors.AlreadyExistsError):
        client.create_subscription_to_stream("g", "s", stream_position=1)
    with client.read_subscription_to_stream("g", "s") as group:
        assert taken(group, 2) == [(1, 0), (2, 0)]
        native.append("s", numbered(3, 5))
        assert taken(group, 1) == [(3, 0)]
        assert next(group).data == b"4"
        until(lambda: equals(figures(native, "s::g"), (0, 1, 0)))
        info = client.get_subscription_info("g", "s")
        assert (info.start_from, info.last_known_event_position) == ("1", "4")
        assert [(one.total_items, one.in_flight_messages) for one in info.connections] == [(4, 1)]
    with client.read_subscription_to_stream("g", "s") as group:
        assert taken(group, 1) == [(4, 1)]


def test_the_connections_of_a_group_name_the_address_of_the_client(client: Any) -> None:
    client.create_subscription_to_stream("g", "s")
    with client.read_subscription_to_stream("g", "s"):
        (connection,) = client.get_subscription_info("g", "s").connections
    assert connection.from_ == "127.0.0.1"


def test_the_start_may_be_the_end_or_a_later_revision(client: Any, native: Any) -> None:
    native.append("s", numbered(0, 2))
    client.create_subscription_to_stream("end", "s", from_end=True)
    client.create_subscription_to_stream("later", "s", stream_position=3)
    client.create_subscription_to_stream("cut", "s")
    native.append("s", numbered(2, 4))
    native.truncate_stream("s", before_version=1)
    for name, first in ("end", 2), ("later", 3), ("cut", 1):
        with client.read_subscription_to_stream(name, "s") as group:
            assert taken(group, 1) == [(first, 0)]


def test_events_are_retried_parked_and_replayed(client: Any, native: Any) -> None:
    native.append("s", numbered(0, 3))
    client.create_subscription_to_stream("g", "s", max_retry_count=1)
    with client.read_subscription_to_stream("g", "s", event_buffer_size=1) as group:
        assert taken(group, 2, "retry") == [(0, 0), (0, 1)]
        assert taken(group, 1, "park") == [(1, 0)]
        assert taken(group, 1, "skip") == [(2, 0)]
        until(lambda: equals(client.get_subscription_info("g", "s").parked_message_count, 2))
        client.replay_parked_events("g", "s")
        assert taken(group, 2) == [(0, 0), (1, 0)]
        until(lambda: equals(figures(native, "s::g"), (0, 0, 0)))


def test_an_event_that_is_not_acknowledged_in_time_is_retried_then_parked(
    client: Any, native: Any
) -> None:
    native.append("s", numbered(0, 1))
    client.create_subscription_to_stream("g", "s", max_retry_count=1, message_timeout=0.1)
    with client.read_subscription_to_stream("g", "s") as group:
        assert [one.retry_count for one in islice(group, 2)] == [0, 1]
        until(lambda: equals(figures(native, "s::g"), (0, 0, 1)))
    assert [one.reason for one in native.parked("s::g")] == ["not acknowledged in time"]


def test_events_with_the_same_id_are_settled_individually(client: Any, native: Any) -> None:
    same = NewEvent("E", 0).id
    native.append("s", [NewEvent("E", number, id=same) for number in range(2)])
    client.create_subscription_to_all("g")
    with client.read_subscription_to_all("g") as group:
        first, second = islice(group, 2)
        group.ack(first)
        group.nack(second, "park")
        until(lambda: equals(figures(native, "$all::g"), (0, 0, 1)))
    assert [one.event.version for one in native.parked("$all::g")] == [1]


@pytest.mark.parametrize(
    "options",
    [
        {"filter_include": ["Rare"]},
        {"filter_exclude": ["Com.*"]},
        {"filter_include": ["rare-.*"], "filter_by_stream_name": True},
    ],
)
def test_a_group_on_all_applies_its_filter(
    client: Any, native: Any, options: dict[str, Any]
) -> None:
    for number in range(3):
        last = native.append("common", numbered(0, 500, "Common")).position
        native.append("rare-1", numbered(number, number + 1, "Rare"))
    client.create_subscription_to_all("g", **options)
    client.create_subscription_to_all("from", commit_position=last + 1, **options)
    with client.read_subscription_to_all("g", event_buffer_size=2) as group:
        assert taken(group, 3) == [(0, 0), (1, 0), (2, 0)]
        until(lambda: equals(figures(native, "$all::g"), (0, 0, 0)))
    with client.read_subscription_to_all("from") as group:
        assert taken(group, 1) == [(2, 0)]


@pytest.mark.parametrize("source", ["$ce-order", "$et-Placed"])
def test_a_virtual_stream_has_links_and_no_deleted_events(
    client: Any, native: Any, source: str
) -> None:
    native.append("order-1", numbered(1, 2, "Placed"))
    native.append("order-2", numbered(2, 3, "Placed"))
    native.append("orders", numbered(3, 4, "Counted"))
    native.delete_stream("order-1")
    client.create_subscription_to_stream("resolved", source, resolve_links=True)
    client.create_subscription_to_stream("links", source)
    for name, data in ("resolved", b"2"), ("links", b"0@order-2"):
        with client.read_subscription_to_stream(name, source) as group:
            found = next(group)
            assert found.data == data
            group.ack(found)
            until(lambda name=name: equals(figures(native, f"{source}::{name}"), (0, 0, 0)))


def test_a_link_of_a_client_is_resolved_and_acknowledged(client: Any, native: Any) -> None:
    native.append("s", numbered(7, 8))
    link = event("$>", b"0@s", content_type="application/octet-stream")
    client.append_to_stream("links", current_version=ANY, events=[link])
    client.create_subscription_to_stream("g", "links", resolve_links=True)
    with client.read_subscription_to_stream("g", "links") as group:
        assert taken(group, 1) == [(7, 0)]
        until(lambda: equals(figures(native, "links::g"), (0, 0, 0)))


def shared_by_two(client: Any, native: Any, strategy: str) -> list[list[Any]]:
    """What two connections receive of 20 streams with 3 events each."""
    client.create_subscription_to_all("g", consumer_strategy=strategy)
    with (
        Collector(client.read_subscription_to_all("g")) as first,
        Collector(client.read_subscription_to_all("g")) as second,
    ):
        native.append_many(
            pyesdb.Append(f"s{n % 20}", NewEvent("E", n, metadata={"$correlationId": n // 3 + 1}))
            for n in range(60)
        )
        until(lambda: equals(figures(native, "$all::g"), (0, 0, 0)))
    assert sorted(int(one.data) for one in first.events + second.events) == list(range(60))
    return [first.events, second.events]


def test_round_robin_alternates(client: Any, native: Any) -> None:
    assert [len(one) for one in shared_by_two(client, native, "RoundRobin")] == [30, 30]


def test_dispatch_to_single_prefers_the_first_connection(client: Any, native: Any) -> None:
    assert [len(one) for one in shared_by_two(client, native, "DispatchToSingle")] == [60, 0]


@pytest.mark.parametrize("strategy", ["Pinned", "PinnedByCorrelation"])
def test_pinned_events_stay_with_one_connection(client: Any, native: Any, strategy: str) -> None:
    def key(found: Any) -> object:
        return found.stream_name if strategy == "Pinned" else found.metadata

    first, second = shared_by_two(client, native, strategy)
    assert first
    assert second
    assert {key(one) for one in first}.isdisjoint(key(one) for one in second)
    assert [int(one.data) for one in first] == sorted(int(one.data) for one in first)


def test_pinned_events_count_no_retry_while_they_wait(client: Any, native: Any) -> None:
    """The second event waits for the first connection, and is returned and claimed meanwhile."""
    native.append("s", numbered(0, 2))
    client.create_subscription_to_all("g", consumer_strategy="Pinned", message_timeout=600)

    def last_entry() -> int:
        return native.outcome(known).token.applied

    native.append("s", [], command_id=(known := uuid4()))
    with client.read_subscription_to_all("g", event_buffer_size=1) as group:
        first = next(group)
        with Collector(client.read_subscription_to_all("g", event_buffer_size=1)) as other:
            until(lambda: equals(figures(native, "$all::g"), (0, 2, 0)))
            claimed = last_entry()
            until(lambda: last_entry() > claimed and equals(figures(native, "$all::g"), (0, 2, 0)))
            assert other.events == []
        group.ack(first)
        assert taken(group, 1) == [(1, 0)]


def test_the_events_of_a_closed_connection_go_to_the_other(client: Any, native: Any) -> None:
    native.append("s", numbered(0, 2))
    client.create_subscription_to_stream("g", "s", max_subscriber_count=2, message_timeout=600)
    leaving = client.read_subscription_to_stream("g", "s")
    assert len(list(islice(leaving, 2))) == 2
    with client.read_subscription_to_stream("g", "s") as staying:
        with pytest.raises(errors.MaximumSubscriptionsReachedError):
            client.read_subscription_to_stream("g", "s")
        leaving.stop()
        assert taken(staying, 2) == [(0, 1), (1, 1)]


def test_a_client_that_does_not_read_blocks_no_other(client: Any, native: Any) -> None:
    client.create_subscription_to_stream("g", "s", message_timeout=600)
    with (
        client.read_subscription_to_stream("g", "s", event_buffer_size=1000),
        Collector(client.read_subscription_to_stream("g", "s")) as reader,
    ):

        def has_reached_the_reader() -> bool:
            """gRPC buffers an unknown amount, so append until the first client is stuck."""
            if not native.subscription_info("s::g").lag:
                native.append("s", [NewEvent("E", bytes(500_000)) for _ in range(4)])
            return bool(reader.events)

        until(has_reached_the_reader)
        assert native.append("s", NewEvent("Last")).position < 1000  # its buffer is not full
        until(lambda: any(one.type == "Last" for one in reader.events))
    assert {one.retry_count for one in reader.events} == {0}


def test_updating_or_deleting_a_group_ends_its_connections(client: Any, native: Any) -> None:
    native.append("s", numbered(0, 3))
    client.create_subscription_to_stream("g", "s", from_end=True, live_buffer_size=77)
    client.update_subscription_to_stream("g", "s", stream_position=1)
    with client.read_subscription_to_stream("g", "s") as group:
        assert [one.data for one in islice(group, 2)] == [b"1", b"2"]
        client.update_subscription_to_stream("g", "s", stream_position=0, max_retry_count=3)
        with pytest.raises(errors.CancelledError, match="dropped"):
            next(group)
    info = client.get_subscription_info("g", "s")
    assert (info.max_retry_count, info.live_buffer_size) == (3, 77)
    with client.read_subscription_to_stream("g", "s") as group:
        assert taken(group, 2) == [(1, 0), (2, 0)]  # the progress wins over a new start
        client.delete_subscription("g", "s")
        with pytest.raises(errors.NotFoundError):
            next(group)
    assert native.subscriptions() == []


def test_moving_the_start_forward_skips_no_event_once_the_group_has_progress(
    client: Any, native: Any
) -> None:
    native.append("s", numbered(0, 1))
    client.create_subscription_to_stream("g", "s")
    with client.read_subscription_to_stream("g", "s") as group:
        assert taken(group, 1, "park") == [(0, 0)]
        until(lambda: equals(figures(native, "s::g"), (0, 0, 1)))
    native.append("s", numbered(1, 4))
    client.update_subscription_to_stream("g", "s", stream_position=2)
    with client.read_subscription_to_stream("g", "s") as group:
        assert taken(group, 1) == [(1, 0)]
        assert taken(group, 2) == [(2, 0), (3, 0)]
        client.replay_parked_events("g", "s")
        assert taken(group, 1) == [(0, 0)]


def test_a_reset_delivers_the_events_before_the_start(client: Any, native: Any) -> None:
    native.append("s", numbered(0, 2))
    client.create_subscription_to_stream("g", "s", stream_position=1)
    native.reset_subscription("s::g", after=0)
    with client.read_subscription_to_stream("g", "s") as group:
        assert taken(group, 1) == [(0, 0)]


def test_the_removal_of_the_store_ends_its_connections(
    open_server: KurrentServer, client: Any, native: Any
) -> None:
    native.append("s", numbered(0, 1))
    client.create_subscription_to_stream("g", "s")
    with client.read_subscription_to_stream("g", "s") as group, open_server.open() as db:
        next(group)
        db.remove_store(native.id)
        with pytest.raises(errors.AccessDeniedError):
            next(group)


def test_listing_groups_omits_native_subscriptions(client: Any, native: Any) -> None:
    native.save_subscription("s::native", select.everything, custom={"kurrent": {"start": "x"}})
    client.create_subscription_to_stream("g", "s")
    client.create_subscription_to_all("h", from_end=True)
    listed = [(i.event_source, i.group_name, i.start_from) for i in client.list_subscriptions()]
    assert listed == [("$all", "h", "C:-1/P:-1"), ("s", "g", "0")]
    assert [one.group_name for one in client.list_subscriptions_to_stream("s")] == ["g"]
    assert client.list_subscriptions_to_stream("none") == []
    for call in (
        client.get_subscription_info,
        client.delete_subscription,
        client.replay_parked_events,
        client.read_subscription_to_stream,
    ):
        for name in "native", "none":
            with pytest.raises(errors.NotFoundError):
                call(name, "s")


def test_an_invalid_group_is_not_created(client: Any, native: Any) -> None:
    for call, words in (
        (lambda: client.create_subscription_to_stream("a::b", "s"), "colons"),
        (lambda: client.create_subscription_to_stream("g" * 600, "s"), "512"),
        (lambda: client.create_subscription_to_stream("g", "$$s"), "leading"),
        (lambda: client.create_subscription_to_all("g", commit_position=10**15), "no position"),
        (lambda: client.create_subscription_to_all("g", filter_include=["(a)\\1"]), "RE2"),
        (lambda: client.create_subscription_to_all("g", consumer_strategy="Other"), "strategy"),
    ):
        with pytest.raises(errors.KurrentDBClientError, match=words):
            call()
    assert native.subscriptions() == []


@pytest.mark.parametrize(
    "bad",
    [b"\xff", b"\x12\x05\x12\x03\x12\x01x", b"\x12\xa2\x9c\x01" + b"\x12\x00" * 10_001],
    ids=["not a message", "not an id", "too many ids"],
)
def test_a_malformed_ack_ends_only_its_call(
    open_server: KurrentServer, client: Any, native: Any, bad: bytes
) -> None:
    grpc, messages = library("grpc"), library("pyesdb.server.kurrent.messages")
    native.append("s", numbered(0, 1))
    client.create_subscription_to_stream("g", "s", message_timeout=600)
    requests: Queue[bytes | None] = Queue()
    options = {"stream": {"name": "s"}, "group": "g", "buffer_size": -5}
    requests.put(messages.JoinRequest(options=options).SerializeToString())
    path = "/event_store.client.persistent_subscriptions.PersistentSubscriptions/Read"
    with grpc.insecure_channel(f"127.0.0.1:{open_server.port}") as channel:
        headers = [("connection-name", f"store.{native.id}")]
        call = channel.stream_stream(path)(iter(requests.get, None), metadata=headers)
        assert len(list(islice(call, 2))) == 2  # the confirmation and the event
        with client.read_subscription_to_stream("g", "s") as other:
            requests.put(bad)
            assert call.code() == grpc.StatusCode.INVALID_ARGUMENT
            requests.put(None)
            assert taken(other, 1) == [(0, 1)]


def test_two_tenants_with_the_same_names_share_nothing(tls_server: KurrentServer) -> None:
    with tls_server.open() as db:
        stores = new_store(db), new_store(db)
        with tls_server.client(stores[0].id) as one, tls_server.client(stores[1].id) as other:
            for client in one, other:
                client.create_subscription_to_stream("g", "s", max_subscriber_count=1)
            with (
                one.read_subscription_to_stream("g", "s") as first,
                other.read_subscription_to_stream("g", "s") as second,
            ):
                stores[1].append("s", numbered(20, 21))
                stores[0].append("s", numbered(10, 11))
                assert (taken(first, 1), taken(second, 1)) == ([(10, 0)], [(20, 0)])
                one.delete_subscription("g", "s")
                stores[1].append("s", numbered(21, 22))
                assert taken(second, 1) == [(21, 0)]


def test_rights_are_checked_for_each_connection(tls_server: KurrentServer) -> None:
    with tls_server.open() as db:
        store = new_store(db)

        def client_of(name: str, *rights: Any, stores: str = store.id) -> Any:
            token = operations.add_token(db, f"{name}-{store.id}", stores=[stores], may=rights)
            return tls_server.client(store.id, token)

        with (
            client_of("leaving", "read", "write") as leaving,
            client_of("staying", "read", "write") as staying,
            client_of("reader", "read") as reader,
            client_of("stranger", "read", "write", stores="other") as stranger,
        ):
            leaving.create_subscription_to_stream("g", "s", message_timeout=0.5)
            removed = leaving.read_subscription_to_stream("g", "s")
            assert len(reader.get_subscription_info("g", "s").connections) == 1
            with pytest.raises(errors.AccessDeniedError):
                stranger.list_subscriptions()
            for client in reader, stranger:
                for call in (
                    client.read_subscription_to_stream,
                    client.create_subscription_to_stream,
                    client.update_subscription_to_stream,
                    client.delete_subscription,
                    client.replay_parked_events,
                ):
                    with pytest.raises(errors.AccessDeniedError):
                        call("g", "s")
            with staying.read_subscription_to_stream("g", "s") as group:
                operations.remove_token(db, f"leaving-{store.id}")
                with pytest.raises(errors.UnauthenticatedError):
                    next(removed)
                store.append("s", numbered(0, 1))
                assert next(group).data == b"0"


@pytest.mark.parametrize(("number", "retries"), [(signal.SIGKILL, 1), (signal.SIGTERM, 0)])
def test_a_group_continues_after_a_restart(
    tmp_path: Path, number: signal.Signals, retries: int
) -> None:
    """After a kill, the unacknowledged event waits for its lease. A stop releases it at once."""
    with kurrent_server(tmp_path) as server:
        with server.open() as db, server.client() as client:
            db.store().append("s", numbered(0, 2))
            client.create_subscription_to_stream("g", "s", message_timeout=600)
            group = client.read_subscription_to_stream("g", "s")
            assert taken(group, 1) == [(0, 0)]
            assert next(group).data == b"1"
            until(lambda: equals(figures(db.store(), "s::g"), (0, 1, 0)))
            server.stop(number)
            with pytest.raises(errors.ServiceUnavailableError):
                next(group)
        server.start()
        with server.open() as db, server.client() as client:
            if number == signal.SIGKILL:
                db.store().update_subscription("s::g", ack_timeout=5)
            with client.read_subscription_to_stream("g", "s") as group:
                assert taken(group, 1) == [(1, retries)]
                until(lambda: equals(figures(db.store(), "s::g"), (0, 0, 0)))
