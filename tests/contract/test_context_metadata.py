"""`Database.store(metadata=)`: keys that each new event of a handle gets."""

from typing import Any
from uuid import uuid4

import msgspec
import pytest

from pyesdb import (
    Append,
    CommandMismatch,
    Decider,
    InvalidEvent,
    LimitExceeded,
    NewEvent,
    StreamState,
    select,
)
from tests.support.contract.shop import Renamed, versioned
from tests.support.tracing import Traces

COUNT = Decider(initial=int, evolve=lambda count, _: count + 1)


def metadata_of(store: Any, stream: str = "s") -> list[dict[str, Any]]:
    return [event.metadata for event in store.read(stream)]


def test_context_metadata_is_added_to_new_events_without_overwriting_their_keys(
    db: Any, own_store: Any
) -> None:
    context = {"user": "é", "n": {"deep": 1}}
    types = versioned()
    types.untyped("E")
    store = db.store(own_store.id, types=types, metadata=context)
    expected, context["user"] = dict(context), "changed later"
    store.append("s", NewEvent("E"))
    store.append("s", [])
    own = NewEvent("E", metadata={"user": None, "x": 1})
    spaced = NewEvent("E", metadata=msgspec.Raw(b' { "n" : 1.50, "\\u0075ser": 2 } '))  # pyright: ignore[reportArgumentType]
    store.append_many([Append("s", own), Append("t", []), Append("s", spaced)])
    handled = store.handle(COUNT, "s", lambda _: Renamed(5, "EUR"))
    own_store.append("s", NewEvent("E"))
    typed = own_store.read("s", from_version=handled.result.version).first().metadata
    assert metadata_of(own_store) == [
        expected,
        {"n": {"deep": 1}, "user": None, "x": 1},
        {"n": 1.5, "user": 2},
        expected | {"schema_version": typed["schema_version"]},
        {},
    ]
    assert own_store.verify().ok


def test_a_command_id_is_recognized_whatever_the_context_is(db: Any, own_store: Any) -> None:
    event, id_ = NewEvent("E", metadata={"own": 1}), uuid4()
    stores = [db.store(own_store.id, metadata=m) for m in ({"user": "a"}, {"request": 2}, None)]
    results = [store.append("s", event, command_id=id_) for store in stores]
    assert [result.duplicate for result in results] == [False, True, True]
    assert metadata_of(own_store) == [{"user": "a", "own": 1}]
    with pytest.raises(CommandMismatch):
        stores[0].append("s", NewEvent("E", metadata={"own": 2}, id=event.id), command_id=id_)


@pytest.mark.parametrize("own", [None, {"own": 1}, {"user": "own"}])
@pytest.mark.parametrize("expected", [StreamState.ANY, StreamState.NO_STREAM])
def test_an_event_id_is_recognized_under_another_context(
    db: Any, own_store: Any, expected: Any, own: Any
) -> None:
    event = NewEvent("E", metadata=own, id=uuid4())
    stores = [db.store(own_store.id, metadata=m) for m in ({"user": "a"}, {"user": "b", "try": 2})]
    results = [store.append("s", event, expected=expected) for store in stores]
    assert [result.duplicate for result in results] == [False, True]
    assert not stores[1].append("s", NewEvent("E", metadata={"own": 11}, id=event.id)).duplicate


def test_a_repeated_append_does_not_undo_a_redaction(db: Any) -> None:
    db.create_store("shop", allow_redaction=True)
    store = db.store("shop", metadata={"user": "ada"})
    event = NewEvent("E", {"name": "Ada"}, metadata={"own": 1}, id=uuid4())
    store.append("s", event)
    store.redact(select.stream("s"), data={"name": ""}, metadata={"user": ""}, reason="asked")
    assert store.append("s", event).duplicate
    assert not store.append("s", NewEvent("E", {"name": "A", "more": 1}, id=event.id)).duplicate


def test_context_metadata_counts_towards_the_size_limits(db: Any) -> None:
    plain = db.create_store("shop", max_event_bytes=2_000)
    with pytest.raises(LimitExceeded, match="max_event_bytes"):
        db.store("shop", metadata={"user": "x" * 2_000}).append("s", NewEvent("E"))
    with pytest.raises(LimitExceeded, match="max_append_bytes"):
        db.store("shop", metadata={"user": "x" * 900_000}).append("s", [NewEvent("E")] * 500)
    assert not plain.exists("s")


def test_context_metadata_is_not_copied_for_each_event_before_its_refusal(db: Any) -> None:
    db.create_store("shop")
    store = db.store("shop", metadata={"user": "x" * 900_000, "n": 0})
    with pytest.raises(LimitExceeded, match="max_append_bytes") as refused:
        store.append("s", [NewEvent("E", metadata={"n": n}) for n in range(50)])
    assert refused.value.value < refused.value.limit + 1_000_000


@pytest.mark.slow
def test_a_traceparent_is_stored_together_with_the_context_metadata(
    db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    traces, event = Traces(monkeypatch), NewEvent("E", metadata={"own": 1}, id=uuid4())
    db.create_store("shop", record_traceparent=True)
    for user in "ab":
        with traces.span():
            db.store("shop", metadata={"user": user}).append("s", event)
    assert [sorted(each) for each in metadata_of(db.store("shop"))] == [
        ["own", "traceparent", "user"]
    ]


@pytest.mark.parametrize(
    "metadata", ["user", {1: 2}, {"at": object()}, {"schema_version": 2}, {"$redacted": []}]
)
def test_invalid_context_metadata_is_refused_when_the_handle_is_created(
    db: Any, metadata: Any
) -> None:
    with pytest.raises(InvalidEvent):
        db.store(metadata=metadata)
