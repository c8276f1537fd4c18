"""Catch-up subscriptions with the official Python client."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.kurrent.raw import STREAMS, RawClient, framed, messages
from tests.support.kurrent.server import KurrentServer, new_store, official

pytestmark = pytest.mark.slow

kurrent = official()
errors = kurrent.exceptions


def fill(store: pyesdb.Store, stream: str, count: int, type_: str = "Happened") -> None:
    store.append(stream, [NewEvent(type_) for _ in range(count)])


def take(subscription: Any, count: int, number: str = "stream_position") -> list[Any]:
    """The next items: a number for an event, and the name of its class for any other item."""
    return [
        getattr(item, number) if type(item) is kurrent.RecordedEvent else type(item).__name__
        for item in islice(subscription, count)
    ]


@pytest.mark.parametrize(
    ("start", "existing", "new"),
    [
        ({}, [1, 2], [3, 4]),
        ({"stream_position": 1}, [2], [3, 4]),
        ({"stream_position": 3}, [], [4]),
        ({"from_end": True}, [], [3, 4]),
    ],
)
def test_a_subscription_to_a_stream_gets_stored_and_new_events(
    client: Any, native: pyesdb.Store, start: Any, existing: list[int], new: list[int]
) -> None:
    fill(native, "a", 3)
    native.truncate_stream("a", before_version=1)
    with client.subscribe_to_stream("a", include_caught_up=True, **start) as subscription:
        assert take(subscription, len(existing) + 1) == [*existing, "CaughtUp"]
        fill(native, "b", 1)
        fill(native, "a", 2)
        assert take(subscription, len(new)) == new


def test_a_live_subscription_gets_events_that_retention_hides_at_once(
    client: Any, native: pyesdb.Store
) -> None:
    client.set_stream_metadata("a", metadata={"$maxCount": 1})
    fill(native, "a", 2)
    with client.subscribe_to_stream("a", include_caught_up=True) as subscription:
        assert take(subscription, 2) == [1, "CaughtUp"]
        fill(native, "a", 3)
        for revision in (2, 3, 4):
            assert take(subscription, 1) == [revision]


def test_a_subscription_waits_for_its_stream_and_ends_at_a_tombstone(
    client: Any, native: pyesdb.Store
) -> None:
    with client.subscribe_to_stream("a") as subscription:
        fill(native, "a", 1)
        assert take(subscription, 1) == [0]
        native.tombstone_stream("a")
        with pytest.raises(errors.StreamIsDeletedError):
            next(subscription)


@pytest.mark.parametrize(
    ("start", "existing"),
    [
        ({}, [1, 2]),
        ({"filter_exclude": ()}, [0, 1, 2]),
        ({"commit_position": 1}, [2]),
        ({"from_end": True}, []),
    ],
)
def test_a_subscription_to_all_gets_stored_and_new_events(
    client: Any, native: pyesdb.Store, start: Any, existing: list[int]
) -> None:
    fill(native, "a", 2)
    with client.subscribe_to_all(include_caught_up=True, **start) as subscription:
        assert take(subscription, len(existing) + 1, "commit_position") == [*existing, "CaughtUp"]
        fill(native, "b", 1)
        assert take(subscription, 1, "commit_position") == [3]


def test_a_subscription_may_start_at_a_position_without_an_event(
    client: Any, native: pyesdb.Store
) -> None:
    fill(native, "a", 1)
    fill(native, "removed", 1)
    fill(native, "a", 1)
    native.delete_stream("removed")
    native.scavenge()
    assert [event.position for event in native.read_all(hidden=True)] == [1, 3]
    with client.subscribe_to_all(commit_position=2) as subscription:
        assert take(subscription, 1, "commit_position") == [3]


def test_caught_up_names_the_last_examined_position(client: Any, native: pyesdb.Store) -> None:
    fill(native, "a", 1, "Wanted")
    fill(native, "a", 2)
    with client.subscribe_to_all(filter_include=["Wanted"], include_caught_up=True) as subscription:
        wanted, caught_up = islice(subscription, 2)
    assert type(caught_up) is kurrent.CaughtUp
    assert (wanted.commit_position, caught_up.commit_position) == (1, 3)


def test_a_checkpoint_of_another_database_is_refused(client: Any) -> None:
    with pytest.raises(errors.KurrentDBClientError, match=r"invalid position.*another database"):
        client.subscribe_to_all(commit_position=4711)


@pytest.fixture
def set_back(open_server: KurrentServer, native: pyesdb.Store, tmp_path: Path) -> Iterator[Any]:
    """The store `native` after it has lost the revisions 2 and 3 of `a`, and the stream `late`."""
    with open_server.open() as db:
        fill(native, "a", 2)
        fill(native, "deleted", 2)
        native.delete_stream("deleted")
        db.backup_store(native.id, tmp_path / "backup")
        fill(native, "a", 2)
        fill(native, "late", 1)
        yield db.restore_backup(tmp_path / "backup", replace=True)


@pytest.mark.usefixtures("set_back")
def test_a_checkpoint_that_a_set_back_has_undone_is_refused_with_that_reason(client: Any) -> None:
    for stream, revision in ("a", 2), ("a", 3), ("late", 0), ("$et-Happened", 7):
        with pytest.raises(errors.KurrentDBClientError, match=f"{revision}. The store was set b"):
            client.subscribe_to_stream(stream, stream_position=revision)
    with pytest.raises(errors.KurrentDBClientError, match="was set back"):
        client.subscribe_to_all(commit_position=7)
    with pytest.raises(errors.KurrentDBClientError, match="was set back"):
        client.create_subscription_to_all("group", commit_position=7)


def test_a_position_that_a_set_back_has_undone_gets_the_new_events(
    client: Any, set_back: pyesdb.Store
) -> None:
    fill(set_back, "a", 4)
    with client.subscribe_to_all(commit_position=7) as subscription:
        assert take(subscription, 4, "commit_position") == [8, 9, 10, 11]
    with client.subscribe_to_stream("$et-Happened", stream_position=6) as subscription:
        assert take(subscription, 4) == [8, 9, 10, 11]


@pytest.mark.parametrize(
    ("stream", "start", "versions"),
    [
        ("a", {}, [0, 1, 2]),
        ("a", {"stream_position": 0}, [1, 2]),
        ("a", {"stream_position": 1}, [2]),
        ("a", {"from_end": True}, [2]),
        ("deleted", {"stream_position": 1}, [2]),
        ("late", {}, [0]),
        ("late", {"from_end": True}, [0]),
    ],
)
def test_a_checkpoint_from_before_a_set_back_continues(
    client: Any, set_back: pyesdb.Store, stream: str, start: Any, versions: list[int]
) -> None:
    with client.subscribe_to_stream(stream, **start) as subscription:
        fill(set_back, stream, 1)
        assert take(subscription, len(versions)) == versions


@pytest.mark.parametrize("by_prefix", [False, True])
def test_checkpoints_advance_past_events_that_a_filter_skips(
    client: Any, native: pyesdb.Store, by_prefix: bool
) -> None:
    options = {"filter_by_prefix": by_prefix, "window_size": 5, "checkpoint_interval_multiplier": 2}
    fill(native, "a", 25)
    fill(native, "a", 1, "Wanted")
    with client.subscribe_to_all(
        filter_include=["Wanted"], include_checkpoints=True, **options
    ) as subscription:
        items = [next(subscription)]
        while items[-1].type != "Wanted":
            items.append(next(subscription))
        fill(native, "a", 20)
        while items[-1].commit_position < 36:
            items.append(next(subscription))
    positions = [item.commit_position for item in items]
    assert positions == sorted(positions)
    assert [i.commit_position for i in items if not isinstance(i, kurrent.Checkpoint)] == [26]


def test_a_subscription_to_a_category_skips_deleted_events_and_resumes(
    client: Any, native: pyesdb.Store
) -> None:
    for stream in ("order-1", "user-1", "order-2", "order-3"):
        fill(native, stream, 1)
    native.delete_stream("order-2")
    with client.subscribe_to_stream("$ce-order", resolve_links=True) as subscription:
        first, second = islice(subscription, 2)
    assert (first.stream_name, second.stream_name) == ("order-1", "order-3")
    with client.subscribe_to_stream(
        "$ce-order", stream_position=second.link.stream_position, resolve_links=True
    ) as subscription:
        fill(native, "order-4", 1)
        assert next(subscription).stream_name == "order-4"


def test_no_event_is_lost_between_catching_up_and_following(
    client: Any, native: pyesdb.Store
) -> None:
    fill(native, "a", 2000)
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(lambda: [fill(native, "a", 10) for _ in range(100)])
        with client.subscribe_to_stream("a") as one, client.subscribe_to_all() as everything:
            assert take(one, 3000) == take(everything, 3000) == list(range(3000))
        writing.result()


def test_a_subscription_does_not_continue_in_a_new_store_with_the_same_id(
    open_server: KurrentServer,
) -> None:
    subscribe = framed(messages().ReadRequest(options={"all": {}, "subscribe": {}}))
    with open_server.open() as db, RawClient(open_server, (store := new_store(db)).id) as raw:
        store.append("a", NewEvent("Old", bytes(200_000)))
        stream = raw.start(STREAMS + "Read", subscribe)
        while b"Old" not in raw.responses[stream].body:
            raw.read()
        db.remove_store(store.id, purge=True)  # while the server waits for the client's window
        fill(db.create_store(store.id), "a", 1, "Other")
        raw.open_windows(stream)
        while not raw.responses[stream].is_over:
            raw.read()
            assert b"Other" not in raw.responses[stream].body
        assert raw.responses[stream].status[0] == 7
