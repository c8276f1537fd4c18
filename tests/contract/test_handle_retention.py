"""API "Toolkit": `handle` and `state` warn if a retention limit has hidden a part of the state."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import pytest

from pyesdb import Decider, IncompleteState, RequestError, select
from pyesdb.api.state_loading import StateLoader
from pyesdb.deciders.retention import RetentionCheck
from tests.support.contract.tools import new_events, one

STREAM = "customer-ada"


def count(total: int, event: object) -> int:
    return total + 1


@pytest.fixture
def counter() -> Decider[int]:
    return Decider(initial=int, evolve=count, version=1)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if message.startswith("A state")]


@pytest.mark.parametrize("call", ["handle", "state"])
def test_max_count_warns_once(
    db: Any, counter: Decider[int], caplog: pytest.LogCaptureFixture, call: str
) -> None:
    db.save_template("short", max_count=2)
    store = db.create_store("a", template="short")
    for _ in range(3):
        store.handle(counter, STREAM, lambda _: one())
    assert warnings(caplog) == []
    for _ in range(2):
        arguments = [lambda _: None] if call == "handle" else []
        assert getattr(store, call)(counter, STREAM, *arguments).state == 2
        store.append(STREAM, one())
    [warning] = warnings(caplog)
    assert "before version 1 of its stream: max_count" in warning
    assert STREAM not in warning


@pytest.mark.parametrize("level", ["store", "stream"])
def test_max_age_warns_even_if_no_event_remains(
    clock: Any, db: Any, counter: Decider[int], caplog: pytest.LogCaptureFixture, level: str
) -> None:
    store = db.create_store("a", **({"max_age": 60} if level == "store" else {}))
    store.append(STREAM, new_events(2))
    if level == "stream":
        store.set_stream_metadata(STREAM, max_age=60)
    clock.move(hours=1)
    store.scavenge()
    assert store.state(counter, STREAM).state == 0
    [warning] = warnings(caplog)
    assert "before version 2 of its stream: max_age" in warning


def test_a_snapshot_that_covers_the_hidden_events_prevents_the_warning(
    db: Any, counter: Decider[int], caplog: pytest.LogCaptureFixture
) -> None:
    store = db.create_store("a", max_count=3)
    for _ in range(8):
        store.handle(counter, STREAM, lambda _: one(), snapshot_every=2)
    assert (store.state(counter, STREAM).state, warnings(caplog)) == (8, [])


@pytest.mark.parametrize("limits", [{}, {"max_count": 9, "max_age": 3600}], ids=["none", "both"])
def test_a_truncation_or_deletion_causes_no_warning(
    db: Any, counter: Decider[int], caplog: pytest.LogCaptureFixture, limits: dict[str, int]
) -> None:
    store = db.create_store("a", **limits)
    for stream in "truncated", "deleted":
        store.append(stream, new_events(4))
    store.truncate_stream("truncated", before_version=3)
    store.delete_stream("deleted")
    for stream in "truncated", "deleted":
        store.handle(counter, stream, lambda _: one())
    assert [store.state(counter, stream).state for stream in ("truncated", "deleted")] == [2, 1]
    assert warnings(caplog) == []


def test_a_stream_that_is_younger_than_max_age_causes_no_warning(
    own_store: Any, counter: Decider[int], caplog: pytest.LogCaptureFixture
) -> None:
    own_store.append(STREAM, new_events(3))
    own_store.set_stream_metadata(STREAM, max_age=3600, before_version=2)
    assert (own_store.state(counter, STREAM).state, warnings(caplog)) == (1, [])


def test_only_a_truncated_stream_is_checked_and_only_once(
    own_store: Any, counter: Decider[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    checked: list[object] = []
    monkeypatch.setattr(RetentionCheck, "warn_if_limited", lambda *args: checked.append(args))
    with monkeypatch.context() as patch:
        patch.delattr(StateLoader, "_check_retention")
        for _ in range(2):
            own_store.handle(counter, STREAM, lambda _: one())
    own_store.truncate_stream(STREAM, before_version=1)
    for _ in range(3):
        own_store.handle(counter, STREAM, lambda _: one())
    assert len(checked) == 1


class Counting(Decider[int]):
    __module__ = "app"

    def __init__(self) -> None:
        super().__init__(initial=int, evolve=self.step, version=1)

    def step(self, total: int, event: object) -> int:
        return total + 1


def test_the_warnings_of_a_subclass_leave_its_snapshot_digest_unchanged(own_store: Any) -> None:
    own_store.handle(Counting(), STREAM, lambda _: one(), snapshot_every=1)
    [snapshot] = own_store.list_snapshots(stream=STREAM)
    assert snapshot.source.endswith("/b371bfb91f124b26")


@dataclass(frozen=True)
class WithoutInit(Decider[int]):
    initial: Any = int
    evolve: Any = count
    version: int | None = None


def test_a_subclass_that_skips_init_gets_warnings_instead_of_errors(
    db: Any, caplog: pytest.LogCaptureFixture
) -> None:
    store, decider = db.create_store("a", max_count=2), WithoutInit()
    for _ in range(5):
        store.handle(decider, STREAM, lambda _: one())
    assert len(warnings(caplog)) == 1
    store.handle(decider, select.tags("unused"), lambda _: one())
    assert "matches none of the new events" in caplog.text


@pytest.mark.parametrize("cause", ["max_count", "truncation", "deletion"])
def test_a_complete_decider_refuses_a_state_without_its_first_events(
    own_store: Any, cause: str
) -> None:
    complete = Decider(initial=int, evolve=count, version=1, complete=True)
    assert own_store.handle(complete, STREAM, lambda _: new_events(3)).state == 3
    if cause == "max_count":
        own_store.set_stream_metadata(STREAM, max_count=2)
    elif cause == "truncation":
        own_store.truncate_stream(STREAM, before_version=1)
    else:
        own_store.delete_stream(STREAM)
    with pytest.raises(IncompleteState) as caught:
        own_store.handle(complete, STREAM, lambda _: one())
    assert (caught.value.stream, caught.value.first_version > 0) == (STREAM, True)
    assert len(list(own_store.read_all(select=select.stream(STREAM)))) == 3
    with pytest.raises(IncompleteState):
        own_store.state(complete, STREAM)
    with pytest.raises(RequestError, match="needs a stream"):
        own_store.state(complete, select.stream(STREAM))


def test_a_snapshot_completes_the_current_state_but_no_earlier_one(db: Any) -> None:
    store, complete = (
        db.create_store("a", max_count=3),
        Decider(initial=int, evolve=count, version=1, complete=True),
    )
    for _ in range(8):
        store.handle(complete, STREAM, lambda _: one(), snapshot_every=2)
    assert store.state(complete, STREAM).state == 8
    with pytest.raises(IncompleteState, match="An earlier state"):
        store.state(complete, STREAM, as_of=7)


@pytest.mark.parametrize("cause", ["max_count", "truncation", "deletion"])
@pytest.mark.parametrize("interval", [1, 3], ids=["long load", "short load"])
def test_a_snapshot_does_not_hide_that_its_state_is_incomplete(
    own_store: Any, counter: Decider[int], cause: str, interval: int
) -> None:
    own_store.append(STREAM, new_events(5))
    if cause == "max_count":
        own_store.set_stream_metadata(STREAM, max_count=4)
    elif cause == "truncation":
        own_store.truncate_stream(STREAM, before_version=1)
    else:
        own_store.delete_stream(STREAM)
    first_version = own_store.stream_info(STREAM).first_version
    complete = Decider(initial=int, evolve=count, version=1, complete=True)
    for _ in range(4):  # later snapshots build on the first one
        handled = own_store.handle(counter, STREAM, lambda _: one(), snapshot_every=interval)
        assert handled.state == handled.version + 1 - first_version
        with pytest.raises(IncompleteState) as caught:
            own_store.handle(complete, STREAM, lambda _: one(), snapshot_every=interval)
        assert caught.value.first_version == first_version


@pytest.mark.parametrize("before_version", [2, 4])
def test_a_recovery_completes_the_state_of_an_incomplete_snapshot(
    own_store: Any, counter: Decider[int], before_version: int
) -> None:
    own_store.append(STREAM, new_events(4))
    own_store.truncate_stream(STREAM, before_version=before_version)
    own_store.handle(counter, STREAM, lambda _: None, snapshot_every=1)
    own_store.recover_stream(STREAM)
    assert (
        own_store.state(Decider(initial=int, evolve=count, version=1, complete=True), STREAM).state
        == 4
    )


@pytest.mark.parametrize("limit", [{"max_count": 9}, {"max_age": 3600}], ids=["count", "age"])
@pytest.mark.parametrize("level", ["store", "template", "stream"])
def test_snapshots_of_a_stream_with_a_limit_need_a_version(
    db: Any, counter: Decider[int], level: str, limit: dict[str, int]
) -> None:
    db.save_template("t", **(limit if level == "template" else {}))
    store = db.create_store("a", template="t", **(limit if level == "store" else {}))
    if level == "stream":
        store.append(STREAM, one())
        store.set_stream_metadata(STREAM, **limit)
    before = store.state(counter, STREAM).state
    unversioned = Decider(initial=int, evolve=count)
    with pytest.raises(RequestError, match="version=1"):
        store.handle(unversioned, STREAM, lambda _: one(), snapshot_every=5)
    assert store.handle(counter, STREAM, lambda _: one(), snapshot_every=5).state == before + 1
    assert store.handle(unversioned, STREAM, lambda _: one()).state == before + 2
    assert store.state(unversioned, STREAM).state == before + 2


def test_the_limit_of_another_stream_needs_no_version(own_store: Any) -> None:
    own_store.append("other", one())
    own_store.set_stream_metadata("other", max_count=1)
    unversioned = Decider(initial=int, evolve=count)
    assert own_store.handle(unversioned, STREAM, lambda _: one(), snapshot_every=1).state == 1
