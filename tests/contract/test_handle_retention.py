"""A state is the fold of all events since its stream's last deletion, or the call raises."""

from dataclasses import dataclass
from typing import Any

import pytest

from pyesdb import AsyncStore, Decider, IncompleteState, RequestError, Store, StreamNotRecoverable
from pyesdb.api.state_loading import StateLoader
from tests.support.contract.tools import new_events, one

STREAM = "customer-ada"


def count(total: int, event: object) -> int:
    return total + 1


COUNTER = Decider(initial=int, evolve=count, version=1)
WINDOW = Decider(initial=int, evolve=count, version=1, complete=False)


def add(store: Any, decider: Decider[int] = COUNTER, **options: Any) -> int:
    return store.handle(decider, STREAM, lambda _: one(), **options).state


def hide_the_first_event(store: Any, cause: str) -> None:
    info = store.stream_info(STREAM)
    if cause == "max_count":
        store.set_stream_metadata(STREAM, max_count=info.count - 1)
    else:
        store.truncate_stream(STREAM, before_version=info.first_version + 1)


@pytest.mark.parametrize("was_deleted", [False, True])
@pytest.mark.parametrize("cause", ["max_count", "truncation"])
def test_a_state_without_its_first_events_is_refused(
    own_store: Any, cause: str, was_deleted: bool
) -> None:
    if was_deleted:
        add(own_store)
        own_store.delete_stream(STREAM)
    assert own_store.handle(COUNTER, STREAM, lambda _: new_events(3)).state == 3
    hide_the_first_event(own_store, cause)
    with pytest.raises(
        IncompleteState, match=r"Try recover_stream\(\), or restore the store\. See \S+$"
    ) as caught:
        add(own_store)
    assert (caught.value.stream, caught.value.first_version) == (STREAM, 1 + was_deleted)
    assert own_store.version(STREAM) == 2 + was_deleted
    with pytest.raises(IncompleteState):
        own_store.state(COUNTER, STREAM)
    assert add(own_store, WINDOW) == 3


@pytest.mark.parametrize("level", ["store", "stream"])
def test_a_stream_whose_events_have_all_expired_is_refused(clock: Any, db: Any, level: str) -> None:
    store = db.create_store("a", **({"max_age": 60} if level == "store" else {}))
    store.append(STREAM, new_events(2))
    if level == "stream":
        store.set_stream_metadata(STREAM, max_age=60)
    clock.move(hours=1)
    store.scavenge()
    with pytest.raises(IncompleteState):
        store.state(COUNTER, STREAM)
    assert store.state(WINDOW, STREAM).state == 0


def test_evolve_gets_no_event_of_an_incomplete_stream(own_store: Any) -> None:
    own_store.append(STREAM, new_events(3))
    hide_the_first_event(own_store, "truncation")
    with pytest.raises(IncompleteState):
        own_store.state(Decider(initial=int, evolve=lambda *_: 1 // 0), STREAM)


@pytest.mark.parametrize("is_scavenged", [False, True])
def test_a_deleted_stream_begins_again(own_store: Any, is_scavenged: bool) -> None:
    for _ in range(2):
        assert [add(own_store) for _ in range(3)] == [1, 2, 3]
        own_store.delete_stream(STREAM)
        if is_scavenged:
            own_store.scavenge()
        assert own_store.state(COUNTER, STREAM).state == 0
    add(own_store)
    own_store.tombstone_stream(STREAM)
    assert own_store.state(COUNTER, STREAM).state == 0


def test_an_earlier_state_is_known_from_the_last_deletion_on(own_store: Any) -> None:
    own_store.append(STREAM, new_events(2))
    own_store.delete_stream(STREAM)
    position = own_store.append(STREAM, new_events(3)).position
    earlier = own_store.state(COUNTER, STREAM, as_of=position - 1)
    assert (earlier.state, earlier.version) == (2, 3)
    with pytest.raises(IncompleteState, match="An earlier state"):
        own_store.state(COUNTER, STREAM, as_of=position - 3)


@pytest.mark.parametrize("was_deleted", [False, True])
def test_a_covering_snapshot_is_used_without_snapshot_every(
    own_store: Any, was_deleted: bool
) -> None:
    if was_deleted:
        add(own_store)
        own_store.delete_stream(STREAM)
    for _ in range(3):
        add(own_store, snapshot_every=1)
    hide_the_first_event(own_store, "truncation")
    assert [add(own_store), add(own_store, WINDOW)] == [4, 4]


def test_a_window_is_loaded_once(own_store: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    own_store.append(STREAM, new_events(3))
    hide_the_first_event(own_store, "max_count")
    queries: list[object] = []
    ask = StateLoader._ask
    monkeypatch.setattr(
        StateLoader, "_ask", lambda loader, query: queries.append(query) or ask(loader, query)
    )
    assert (add(own_store, WINDOW), len(queries)) == (3, 1)


def test_a_snapshot_completes_the_current_state_but_no_earlier_one(db: Any) -> None:
    store = db.create_store("a", max_count=3)
    assert [add(store, snapshot_every=2) for _ in range(8)] == [*range(1, 9)]
    assert store.state(COUNTER, STREAM).state == 8
    with pytest.raises(IncompleteState, match="An earlier state"):
        store.state(COUNTER, STREAM, as_of=7)


@pytest.mark.parametrize("size", [1, 2, 5])
@pytest.mark.parametrize("level", ["store", "stream"])
def test_a_max_count_below_the_interval_loses_no_state(db: Any, level: str, size: int) -> None:
    store = db.create_store("a", max_count=3 if level == "store" else 100)
    if level == "stream":
        store.set_stream_metadata(STREAM, max_count=3, missing_ok=True)
    for calls in range(1, 9):
        handled = store.handle(COUNTER, STREAM, lambda _: new_events(size), snapshot_every=50)
        assert handled.state == calls * size


@pytest.mark.parametrize("limit", [{"max_age": 3600}, {"max_count": 1000}], ids=["age", "count"])
def test_a_distant_limit_adds_no_call_to_a_command(
    db: Any, limit: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    store = db.create_store("a", **limit)
    calls: list[object] = []
    for cls in Store, AsyncStore:
        monkeypatch.setattr(cls, "stream_info", lambda *args: calls.append(args))
        monkeypatch.setattr(cls, "info", lambda *args: calls.append(args))
    assert [add(store, snapshot_every=50) for _ in range(3)] == [1, 2, 3]
    assert calls == []


@pytest.mark.parametrize("interval", [None, 1, 2, 50])
def test_a_window_does_not_depend_on_snapshots(db: Any, interval: int | None) -> None:
    store = db.create_store("a", max_count=3)
    assert [add(store, WINDOW, snapshot_every=interval) for _ in range(7)] == [1, 2, 3, 4, 4, 4, 4]
    assert store.state(WINDOW, STREAM).state == 3
    assert all(snapshot.version <= 3 for snapshot in store.list_snapshots(stream=STREAM))


def test_a_window_keeps_the_only_record_of_truncated_events(db: Any) -> None:
    store = db.create_store("a", snapshots_keep=1)
    store.handle(COUNTER, STREAM, lambda _: new_events(9), snapshot_every=1)
    store.truncate_stream(STREAM, before_version=4)
    assert [add(store, WINDOW, snapshot_every=1) for _ in range(2)] == [6, 7]
    assert store.state(COUNTER, STREAM).state == 11


@pytest.mark.parametrize("earlier", ["truncation", "max_count"])
def test_the_errors_say_that_a_recovery_ends_at_the_last_truncation(
    own_store: Any, earlier: str
) -> None:
    own_store.append(STREAM, new_events(4))
    hide_the_first_event(own_store, earlier)
    own_store.set_stream_metadata(STREAM, max_count=None)
    own_store.truncate_stream(STREAM, before_version=2)
    assert own_store.recover_stream(STREAM).events == 1
    with pytest.raises(IncompleteState, match="or restore the store"):
        own_store.state(COUNTER, STREAM)
    with pytest.raises(StreamNotRecoverable, match="hidden before the last one"):
        own_store.recover_stream(STREAM)


@pytest.mark.parametrize("interval", [1, 3], ids=["long load", "short load"])
def test_a_snapshot_does_not_hide_that_its_state_is_incomplete(
    own_store: Any, interval: int
) -> None:
    own_store.append(STREAM, new_events(5))
    hide_the_first_event(own_store, "truncation")
    for total in range(5, 9):  # later snapshots build on the first one
        assert add(own_store, WINDOW, snapshot_every=interval) == total
        with pytest.raises(IncompleteState) as caught:
            add(own_store, snapshot_every=interval)
        assert caught.value.first_version == 1
    assert list(own_store.list_snapshots(stream=STREAM))
    hide_the_first_event(own_store, "truncation")
    assert own_store.state(WINDOW, STREAM).state == 7


@pytest.mark.parametrize("before_version", [2, 4])
def test_a_recovery_completes_the_state_of_an_incomplete_snapshot(
    own_store: Any, before_version: int
) -> None:
    own_store.append(STREAM, new_events(4))
    own_store.truncate_stream(STREAM, before_version=before_version)
    own_store.handle(WINDOW, STREAM, lambda _: None, snapshot_every=1)
    own_store.recover_stream(STREAM)
    assert own_store.state(COUNTER, STREAM).state == 4


class Counting(Decider[int]):
    __module__ = "app"

    def __init__(self) -> None:
        super().__init__(initial=int, evolve=self.step, version=1)

    def step(self, total: int, event: object) -> int:
        return total + 1


def test_the_attributes_of_a_subclass_leave_its_snapshot_digest_unchanged(own_store: Any) -> None:
    add(own_store, Counting(), snapshot_every=1)
    [snapshot] = own_store.list_snapshots(stream=STREAM)
    assert snapshot.source.endswith("/b371bfb91f124b26")


@dataclass(frozen=True)
class WithoutInit(Decider[int]):
    initial: Any = int
    evolve: Any = count
    version: int | None = None


def test_a_subclass_that_skips_init_has_the_same_defaults(db: Any) -> None:
    store = db.create_store("a", max_count=2)
    assert [add(store, WithoutInit()) for _ in range(3)] == [1, 2, 3]
    with pytest.raises(IncompleteState):
        add(store, WithoutInit())


@pytest.mark.parametrize("limit", [{"max_count": 9}, {"max_age": 3600}], ids=["count", "age"])
@pytest.mark.parametrize("level", ["store", "template", "stream"])
def test_snapshots_of_a_stream_with_a_limit_need_a_version(
    db: Any, level: str, limit: dict[str, int]
) -> None:
    db.save_template("t", **(limit if level == "template" else {}))
    store = db.create_store("a", template="t", **(limit if level == "store" else {}))
    if level == "stream":
        store.append(STREAM, one())
        store.set_stream_metadata(STREAM, **limit)
    before = store.state(COUNTER, STREAM).state
    unversioned = Decider(initial=int, evolve=count)
    with pytest.raises(RequestError, match="version=1"):
        store.handle(unversioned, STREAM, lambda _: one(), snapshot_every=5)
    assert store.handle(COUNTER, STREAM, lambda _: one(), snapshot_every=5).state == before + 1
    assert store.handle(unversioned, STREAM, lambda _: one()).state == before + 2
    assert store.state(unversioned, STREAM).state == before + 2


def test_the_limit_of_another_stream_needs_no_version(own_store: Any) -> None:
    own_store.append("other", one())
    own_store.set_stream_metadata("other", max_count=1)
    unversioned = Decider(initial=int, evolve=count)
    assert own_store.handle(unversioned, STREAM, lambda _: one(), snapshot_every=1).state == 1
