"""Appends, reads, metadata and deletions with the official Python client."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import pyesdb
from tests.support.kurrent.server import KurrentServer, event, new_store, official
from tests.support.server.console import browser
from tests.support.server.http import http_client

pytestmark = pytest.mark.slow

kurrent = official()
errors = kurrent.exceptions
ANY, NO_STREAM, EXISTS = (kurrent.StreamState[name] for name in ("ANY", "NO_STREAM", "EXISTS"))
both_methods = pytest.mark.parametrize("method", ["BatchAppend", "Append"])


def append(client: Any, stream: str, new: Any, expected: Any = ANY, method: str = "") -> int:
    """The client sends a list through BatchAppend, and a single event through Append."""
    if method != "Append" and not isinstance(new, list):
        new = [new]
    return client.append_to_stream(stream, current_version=expected, events=new)


def revisions(events: Any) -> list[int]:
    return [found.stream_position for found in events]


def test_an_event_reads_the_same_through_python_http_and_the_console(
    open_server: KurrentServer, client: Any, native: pyesdb.Store
) -> None:
    new = event("OrderPlaced", b'{"total":  12.50}', metadata=b'{"by": "ada"}')
    position = append(client, "order-1", new, NO_STREAM)
    (stored,) = native.read("order-1")
    assert (stored.id, stored.type, stored.data) == (new.id, new.type, new.data)
    assert (stored.metadata, stored.content_type) == ({"by": "ada"}, "application/json")
    assert (stored.version, stored.position) == (0, position)
    with http_client(open_server.port) as http:
        (sent,) = http.get(f"/stores/{native.id}/events").json()["events"]
    assert (sent["id"], sent["stream"], sent["type"]) == (str(new.id), "order-1", "OrderPlaced")
    assert (sent["data"], sent["metadata"]) == ({"total": 12.5}, {"by": "ada"})
    with browser(open_server.port) as visitor:
        text = visitor.get(f"/stores/{native.id}", event=position).one("#panel").text
    assert all(part in text for part in (str(new.id), "OrderPlaced", "order-1", "12.50", "ada"))


def test_events_of_python_http_and_the_console_read_the_same(
    open_server: KurrentServer, client: Any, native: pyesdb.Store
) -> None:
    then = datetime(1960, 5, 4, tzinfo=UTC)
    native.append("a", pyesdb.NewEvent("Native", {"n": 1}, metadata={"m": 1}, time=then))
    native.append("a", pyesdb.NewEvent("Text", b"\xff", content_type="text/plain"))
    with http_client(open_server.port) as http:
        body = {"events": [{"type": "Http", "data": {"n": 2}}]}
        http.post(f"/stores/{native.id}/stream/events?stream=a", json=body).raise_for_status()
    with browser(open_server.port) as visitor:
        visitor.act(f"/stores/{native.id}/append", stream="a", type="Console", data='{"n": 3}')
    read, stored = client.get_stream("a"), list(native.read("a"))
    assert [e.type for e in read] == ["Native", "Text", "Http", "Console"]
    assert [(e.id, e.data, e.stream_position, e.commit_position) for e in read] == [
        (e.id, e.data, e.version, e.position) for e in stored
    ]
    assert [e.content_type for e in read[:2]] == ["application/json", "application/octet-stream"]
    assert (read[0].metadata, read[0].recorded_at) == (b'{"m":1}', then)
    assert abs(read[1].recorded_at - stored[1].created) < timedelta(milliseconds=1)


ODD_BYTES = [
    *(b"", b"{}", b" {}\n", b"null", b"[1]", b'"text"', b"\xff\x00", b'{"a":1e999}', b'{"a":'),
    *(b'{"$bytes":"AAAA"}', b'{"$bytes":"?"}', b'{"a":1,"a":2}', b'{"a":"\\ud800"}'),
    b'{"a":' + b"[" * 5000 + b"]" * 5000 + b"}",
    bytes(range(256)) * 100,
]


@pytest.mark.parametrize("content_type", ["application/json", "application/octet-stream"])
def test_any_bytes_round_trip(client: Any, native: pyesdb.Store, content_type: str) -> None:
    new = [event("É $>", odd, metadata=odd, content_type=content_type) for odd in ODD_BYTES]
    append(client, "ö/* %41", new)
    read = client.get_stream("ö/* %41")
    assert [(e.type, e.data, e.metadata, e.content_type) for e in read] == [
        (e.type, e.data, e.metadata, content_type) for e in new
    ]
    assert all(isinstance(stored.metadata, dict) for stored in native.read("ö/* %41"))


@both_methods
def test_expected_revisions_are_checked(client: Any, method: str) -> None:
    for wrong in (0, EXISTS):
        with pytest.raises(errors.WrongCurrentVersionError):
            append(client, "a", event(), wrong, method)
    positions = [append(client, "a", event(), one, method) for one in (NO_STREAM, 0, EXISTS, ANY)]
    assert positions == [1, 2, 3, 4]
    for wrong in (NO_STREAM, 0, 2**63):
        with pytest.raises(errors.WrongCurrentVersionError):
            append(client, "a", event(), wrong, method)
    assert client.get_current_version("a") == 3
    assert append(client, "b", [], NO_STREAM) == 4
    assert client.get_current_version("b") is NO_STREAM


@both_methods
@pytest.mark.parametrize("expected", [0, ANY, EXISTS])
def test_a_repeated_append_is_stored_once(client: Any, method: str, expected: Any) -> None:
    append(client, "a", event())
    new = event(metadata=b'{"trace": 1}')
    position = append(client, "a", new, expected, method)
    append(client, "a", event())
    assert append(client, "a", new, expected, method) == position
    assert append(client, "a", replace(new, metadata=b'{"trace": 2}'), expected, method) == position
    assert client.get_current_version("a") == 2


def test_a_refused_append_can_succeed_later_and_is_stored_once(client: Any) -> None:
    new = event()
    for _ in range(2):
        with pytest.raises(errors.WrongCurrentVersionError):
            append(client, "a", new, EXISTS)
    append(client, "a", event())
    for attempt in (new, new, replace(new, metadata=b'{"trace": 2}')):
        assert append(client, "a", attempt, EXISTS) == 2


def test_concurrent_appends_with_one_revision_have_one_winner(client: Any) -> None:
    def attempt(_: int) -> bool:
        try:
            return bool(append(client, "a", event(), NO_STREAM))
        except errors.WrongCurrentVersionError:
            return False

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(attempt, range(24))) == 1


@both_methods
def test_oversized_events_and_invalid_names_are_refused(client: Any, method: str) -> None:
    for size in (1 << 20, 6 << 20):
        with pytest.raises(errors.KurrentDBClientError, match=r"Max.*[Ss]ize"):
            append(client, "a", event(data=bytes(size)), ANY, method)
    for name in ("", "a\n", "x" * 513, "x" * 5000):
        with pytest.raises(errors.KurrentDBClientError, match="Stream name"):
            append(client, name, event(), ANY, method)
    with pytest.raises(errors.KurrentDBClientError, match="Event type"):
        append(client, "a", event(""), ANY, method)
    for name in ("$ce-a", "$events", "$$$events"):
        with pytest.raises(errors.AccessDeniedError):
            append(client, name, event(), ANY, method)
    assert append(client, "a", event(data=bytes(1_000_000)), ANY, method) == 1


def test_the_limits_of_one_append_and_of_a_store_are_enforced(
    open_server: KurrentServer, client: Any
) -> None:
    for events in ([event(data=bytes(900_000)) for _ in range(5)], [event()] * 10_001):
        with pytest.raises(errors.MaximumAppendSizeExceededError):
            append(client, "a", events)
    assert append(client, "a", [event() for _ in range(10_000)]) == 10_000
    assert revisions(client.get_stream("a")) == list(range(10_000))
    with open_server.open() as db, open_server.client(new_store(db, max_events=1).id) as limited:
        append(limited, "a", event())
        with pytest.raises(errors.BadRequestError, match="max_events"):
            append(limited, "a", event())


def test_a_stream_is_read_in_ranges_and_both_directions(client: Any) -> None:
    append(client, "a", [event() for _ in range(5)])
    assert revisions(client.get_stream("a", stream_position=3)) == [3, 4]
    assert revisions(client.get_stream("a", stream_position=9)) == []
    assert revisions(client.get_stream("a", limit=2)) == [0, 1]
    assert revisions(client.get_stream("a", backwards=True, limit=2)) == [4, 3]
    assert revisions(client.get_stream("a", backwards=True, stream_position=1)) == [1, 0]
    assert revisions(client.get_stream("a", backwards=True, stream_position=0)) == [0]
    assert revisions(client.get_stream("a", backwards=True, stream_position=9, limit=1)) == [4]
    with pytest.raises(errors.NotFoundError):
        client.get_stream("b")


def test_all_is_read_in_ranges_and_both_directions(client: Any) -> None:
    def positions(**options: Any) -> list[int]:
        return [found.commit_position for found in client.read_all(**options)]

    assert (positions(), positions(filter_exclude=())) == ([], [0])
    append(client, "a", [event() for _ in range(4)])
    assert positions() == [1, 2, 3, 4]
    assert positions(commit_position=3) == [3, 4]
    assert positions(commit_position=3, backwards=True) == [2, 1]
    assert positions(backwards=True, limit=1) == [4] == [client.get_commit_position()]
    assert positions(filter_exclude=(), limit=2) == [0, 1]
    assert positions(filter_exclude=(), commit_position=2, backwards=True) == [1, 0]
    with pytest.raises(errors.KurrentDBClientError, match="invalid position"):
        positions(commit_position=5)


def test_revisions_continue_after_a_stream_is_deleted(client: Any) -> None:
    with pytest.raises(errors.NotFoundError):
        client.delete_stream("a", current_version=ANY)
    append(client, "a", [event(), event()])
    with pytest.raises(errors.WrongCurrentVersionError):
        client.delete_stream("a", current_version=0)
    for _ in range(2):
        client.delete_stream("a", current_version=1)
    with pytest.raises(errors.NotFoundError):
        client.get_stream("a")
    assert client.get_stream_metadata("a") == ({"$tb": 2**63 - 1}, 0)
    append(client, "a", event(), NO_STREAM)
    assert revisions(client.get_stream("a")) == [2]
    assert client.get_stream_metadata("a") == ({"$tb": 2}, 0)


@pytest.mark.parametrize("count", [0, 1])
def test_a_tombstone_is_final(client: Any, count: int) -> None:
    append(client, "a", [event()] * count)
    client.tombstone_stream("a", current_version=ANY)
    client.set_stream_metadata("a", metadata={"never": "readable"})
    for call in (
        lambda: client.get_stream("a"),
        lambda: append(client, "a", event()),
        lambda: client.delete_stream("a", current_version=ANY),
        lambda: client.tombstone_stream("a", current_version=ANY),
        lambda: client.get_stream_metadata("a"),
        lambda: next(client.subscribe_to_stream("a")),
    ):
        with pytest.raises(errors.StreamIsDeletedError):
            call()


def test_stream_metadata_maps_to_retention_settings_and_custom_data(
    client: Any, native: pyesdb.Store
) -> None:
    assert client.get_stream_metadata("a") == ({}, NO_STREAM)
    first = {"$maxCount": 3, "$maxAge": 3600, "owner": "ada"}
    client.set_stream_metadata("a", metadata=first, current_version=NO_STREAM)
    assert client.get_stream_metadata("a") == (first, 0)
    append(client, "a", [event() for _ in range(5)], NO_STREAM)
    assert revisions(client.get_stream("a")) == [2, 3, 4]
    info = native.stream_info("a")
    assert (info.max_count, info.max_age, info.custom) == (3, timedelta(hours=1), {"owner": "ada"})
    for wrong in (NO_STREAM, 1):
        with pytest.raises(errors.WrongCurrentVersionError):
            client.set_stream_metadata("a", metadata={}, current_version=wrong)
    client.set_stream_metadata("a", metadata={"$tb": 4}, current_version=0)
    assert client.get_stream_metadata("a") == ({"$tb": 4}, 1)
    assert revisions(client.get_stream("a")) == [4]
    for invalid in ({"$maxCount": 0}, {"$maxAge": "1"}, {"$tb": -1}, {"$maxAge": 2**62}):
        with pytest.raises(errors.GrpcError, match="INVALID_ARGUMENT"):
            client.set_stream_metadata("a", metadata=invalid)
    client.set_stream_metadata("a", metadata={"$tb": 2**63 - 1})
    assert native.stream_info("a").state == "deleted"


def test_links_that_a_client_wrote_are_resolved(client: Any) -> None:
    target = event("Target")
    append(client, "a@b", [event(), target])
    append(client, "links", [event("$>", data) for data in (b"1@a@b", b"7@a@b", b"0@\n", b"?")])
    assert [found.type for found in client.get_stream("links")] == ["$>"] * 4
    (found,) = client.get_stream("links", resolve_links=True)  # the client skips broken links
    assert (found.id, found.stream_name, found.link.stream_name) == (target.id, "a@b", "links")


def test_category_and_type_streams_select_their_events(client: Any) -> None:
    for stream, type_ in [("order-1", "A"), ("orders-1", "A"), ("order-2-x", "B"), ("order", "A")]:
        append(client, stream, event(type_))
    client.enable_projection("$by_category")
    found = client.get_stream("$ce-order", resolve_links=True)
    assert [(e.stream_name, e.link.stream_position) for e in found] == [
        ("order-1", 1),
        ("order-2-x", 3),
    ]
    assert [e.data for e in client.get_stream("$et-A")] == [b"0@order-1", b"0@orders-1", b"0@order"]
    assert revisions(client.get_stream("$et-A", stream_position=2)) == [2, 4]
    assert revisions(client.get_stream("$et-A", stream_position=2, backwards=True)) == [2, 1]
    assert revisions(client.get_stream("$et-A", stream_position=9)) == []
    assert [e.commit_position for e in client.read_index("ce-order")] == [1, 3]
    client.delete_stream("order-1", current_version=ANY)
    assert revisions(client.get_stream("$ce-order")) == [3]
    for missing in ("$ce-other", "$ce-order-2", "$ce-o*", "$et-*"):
        with pytest.raises(errors.NotFoundError):
            client.get_stream(missing)


def test_filters_select_by_prefix_and_regular_expression(client: Any) -> None:
    for stream, type_ in [("a-1", "Made"), ("a*", "MadeTwice"), ("b-1", "Sold"), ("b-2", "$Own")]:
        append(client, stream, event(type_))

    def positions(**options: Any) -> list[int]:
        return [found.commit_position for found in client.read_all(**options)]

    assert positions() == [1, 2, 3]
    assert positions(filter_include=["Made"]) == [1]
    assert positions(filter_exclude=[r"Made.*", r"\$.*"]) == [3]
    assert positions(filter_include=["b-.*"], filter_by_stream_name=True, limit=1) == [3]
    by_prefix = {"filter_by_prefix": True, "filter_by_stream_name": True}
    assert positions(filter_include=["a*", "b-2"], **by_prefix) == [2, 4]
    assert positions(filter_include=["Made"], filter_by_prefix=True) == [1, 2]
    for refused in (r"(a)\1", "a(?!b)", "("):
        with pytest.raises(errors.KurrentDBClientError, match="syntax of RE2"):
            positions(filter_include=[refused])


def test_a_store_that_is_created_again_is_found(open_server: KurrentServer, client: Any) -> None:
    with open_server.open() as db, open_server.client("again") as again:
        for _ in range(2):
            with pytest.raises(errors.AccessDeniedError, match="does not exist"):
                again.get_stream("a")
            db.create_store("again")
            assert append(again, "a", event(), NO_STREAM) == 1
            db.remove_store("again", purge=True)
            db.create_store("again").append("b", pyesdb.NewEvent("New"))
            assert [found.type for found in again.read_all()] == ["New"]
            db.remove_store("again", purge=True)
