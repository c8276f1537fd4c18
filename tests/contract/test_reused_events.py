"""API "Append": which calls are repetitions, and which store another event."""

import asyncio
import copy
import pickle
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from uuid import NAMESPACE_URL, UUID, uuid4, uuid5

import pytest

import pyesdb
from pyesdb import Append, Decider, NewEvent, StreamState, select
from tests.support.contract.tools import everything, new_events, one

ANY, NO_STREAM, EXISTS = StreamState.ANY, StreamState.NO_STREAM, StreamState.EXISTS
ORDER = uuid5(NAMESPACE_URL, "order-1")
FIRST = {"type": "Placed", "data": {"total": 30}, "tags": ["a", "b"], "metadata": {"by": "ada"}}
OTHERS: dict[str, dict[str, Any]] = {
    "data": {"data": {"total": 31}},
    "white space": {"data": b'{"total": 30}', "content_type": "application/json"},
    "type": {"type": "Paid"},
    "tags": {"tags": ["a"]},
    "order of tags": {"tags": ["b", "a"]},
    "metadata": {"metadata": {"by": "bob"}},
    "time": {"time": datetime(2026, 1, 1, tzinfo=UTC)},
    "content type": {"data": b'{"total":30}', "content_type": "text/json"},
}


def ids(store: Any, stream: str = "s") -> list[UUID]:
    return [event.id for event in store.read(stream)]


def refused(store: Any, *args: Any, **more: Any) -> None:
    """An append that raises and stores nothing."""
    before = everything(store)
    with pytest.raises(pyesdb.PyesdbError):
        store.append(*args, **more)
    assert everything(store) == before


@pytest.mark.parametrize("what", OTHERS)
def test_another_event_under_a_known_id_is_stored_or_refused(own_store: Any, what: str) -> None:
    first, other = (NewEvent(**FIRST | more, id=ORDER) for more in ({}, OTHERS[what]))
    own_store.append("s", first)
    for expected in (NO_STREAM, 5):
        refused(own_store, "s", other, expected=expected)
    for expected in (ANY, EXISTS):
        result = own_store.append("s", other, expected=expected)
        assert result.duplicate is False
        assert own_store.append("s", first, expected=expected).duplicate is False
    assert ids(own_store) == [ORDER] * 5


def test_a_batch_with_one_changed_event_is_not_a_duplicate(own_store: Any) -> None:
    batch = [NewEvent("Placed", {"n": n}, id=UUID(int=n)) for n in range(3)]
    own_store.append("s", batch)
    assert own_store.append("s", batch).duplicate is True
    changed = [batch[0], NewEvent("Placed", {"n": 7}, id=UUID(int=1)), batch[2]]
    refused(own_store, "s", changed, expected=NO_STREAM)
    assert own_store.append("s", changed).version == 5


@pytest.mark.parametrize("expected", [ANY, EXISTS])
def test_a_reused_event_object_is_a_new_event_each_time(own_store: Any, expected: Any) -> None:
    tick = one("Tick")
    own_store.append("s", one("Base"))
    for n in range(1, 4):
        result = own_store.append("s", tick, expected=expected)
        assert (result.version, result.duplicate) == (n, False)
    found = ids(own_store)
    assert found[1] == tick.id
    assert len(set(found)) == 4


def test_a_reused_event_object_keeps_its_id_in_another_stream(own_store: Any) -> None:
    tick = one("Tick")
    for stream in ("a", None, "b", "a", None):
        assert own_store.append(stream, tick).duplicate is False
    found = [event.id for event in own_store.read_all()]
    assert found[:3] == [tick.id] * 3
    assert len(set(found)) == 3


def test_an_event_object_can_be_reused_in_more_streams_than_the_id_cache_holds(
    own_store: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.model.event_ids._PLACES_MAX", 3)
    tick = one("Tick")
    for version in range(3):
        for n in range(7):
            result = own_store.append(f"s{n}", tick)
            assert (result.version, result.duplicate) == (version, False)


def test_an_event_object_can_occur_several_times_in_one_append(own_store: Any) -> None:
    tick = one("Tick")
    for _ in range(3):
        assert own_store.append("s", [tick, tick]).duplicate is False
    assert len(ids(own_store)) == 6
    assert len(set(ids(own_store))) == 3


@pytest.mark.parametrize("reuse", ["events", "appends"])
def test_append_many_accepts_reused_event_objects(own_store: Any, reuse: str) -> None:
    tick = one("Tick")
    appends = [Append("a", tick), Append("b", [tick, tick])]
    for _ in range(3):
        again = appends if reuse == "appends" else [Append("a", tick), Append("b", [tick, tick])]
        assert own_store.append_many(again).duplicate is False
    assert len(set(ids(own_store, "a"))) == 3
    assert len(ids(own_store, "b")) == 6


@pytest.mark.parametrize(
    "guard", [{"command_id": uuid4()}, {"tracking": ("file", 3)}, {"expected": NO_STREAM}]
)
def test_a_guarded_append_keeps_the_ids_of_reused_events(own_store: Any, guard: Any) -> None:
    event = one()
    for duplicate in (False, True, True):
        result = own_store.append("s", event, **guard)
        assert (result.version, result.duplicate) == (0, duplicate)
    assert own_store.append("s", event).duplicate is False
    assert own_store.version("s") == 1


def test_append_many_with_one_expected_version_keeps_the_ids_of_all_reused_events(
    own_store: Any,
) -> None:
    event, tick = one(), one("Tick")
    for duplicate in (False, True):
        appends = [Append("a", event, expected=NO_STREAM), Append("b", tick)]
        assert own_store.append_many(appends).duplicate is duplicate


def test_events_with_explicit_ids_are_recognized_as_duplicates(own_store: Any) -> None:
    event = one(id=uuid4())
    assert [own_store.append("s", event).duplicate for _ in range(3)] == [False, True, True]


def test_after_an_error_an_event_keeps_its_id(own_store: Any) -> None:
    event = one()
    refused(own_store, "s", event, expected=EXISTS)
    refused(own_store, "s", event, expected=7)
    own_store.append("t", event)
    own_store.append("s", event)
    assert ids(own_store, "t") == ids(own_store) == [event.id]
    own_store.append("s", event)
    assert len(set(ids(own_store))) == 2


def copied(event: NewEvent) -> NewEvent:
    return copy.deepcopy(event)


def pickled(event: NewEvent) -> NewEvent:
    return pickle.loads(pickle.dumps(event))


@pytest.mark.parametrize("made", [copied, pickled])
def test_copies_of_a_new_event_are_the_same_event(own_store: Any, made: Any) -> None:
    for event in (one(), one(id=uuid4())):
        first, again = made(event), made(event)
        assert event == first == again
        assert [own_store.append("s", e).duplicate for e in (first, again)] == [False, True]


@pytest.mark.parametrize("made", [copied, pickled])
def test_a_copy_of_an_appended_event_is_a_new_event(own_store: Any, made: Any) -> None:
    event = one()
    own_store.append("s", event)
    again = made(event)
    assert again == event
    sent = pickle.dumps(again)  # a task that is delivered twice
    assert [own_store.append("s", pickle.loads(sent)).duplicate for _ in "ab"] == [False, True]
    assert own_store.version("s") == 1


def test_threads_can_append_the_same_event_object(own_store: Any) -> None:
    tick = one("Tick")
    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(lambda _: own_store.append("s", tick), range(80)))
    assert {result.version for result in results} == set(range(80))
    assert len(set(ids(own_store))) == 80


def lost_answer(store: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next append is stored, and its caller does not learn of it."""
    from pyesdb.engine.store.runtime import StoreRuntime

    submit = StoreRuntime.submit

    def unanswered(self: StoreRuntime, command: Any, timeout_s: float) -> Any:
        submit(self, command, timeout_s)
        monkeypatch.undo()
        raise pyesdb.OutcomeUnknown("lost", command_id=UUID(bytes=command.id))

    monkeypatch.setattr(StoreRuntime, "submit", unanswered)


def test_a_call_whose_answer_was_lost_is_safe_to_repeat(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tick = one("Tick")
    with pyesdb.open(data_dir, durability="os") as db:
        store = db.store()
        for number in range(3):  # the first time under its own id, then under others
            events = [tick, tick]
            lost_answer(store, monkeypatch)
            with pytest.raises(pyesdb.OutcomeUnknown):
                store.append("s", events)
            store.append("elsewhere", tick)  # between a failure and its repetition
            again = store.append("s", events)
            assert (again.version, again.duplicate) == (2 * number + 1, True)
        assert len(ids(store)) == 6


def test_a_cancelled_append_keeps_its_ids(data_dir: Path) -> None:
    async def main() -> None:
        async with pyesdb.open_async(data_dir, durability="os") as db:
            store, tick = db.store(), one("Tick")
            await store.append("s", one("Base"))
            for number in range(1, 20):
                task = asyncio.create_task(store.append("s", tick))
                for _ in range(number % 4):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)
                if task.cancelled():  # stored or not: once
                    await store.append("s", tick)
                assert await store.version("s") == number

    asyncio.run(main())


COUNT: Decider[int] = Decider(initial=lambda: 0, evolve=lambda state, _: state + 1)


@pytest.mark.parametrize("target", ["s", select.event_type("Tick")], ids=["stream", "selector"])
@pytest.mark.parametrize("named", [False, True])
def test_a_decision_that_returns_a_reused_event_is_stored_each_time(
    own_store: Any, target: Any, named: bool
) -> None:
    tick = one("Tick")
    for n in range(1, 5):
        command = uuid4() if named else None
        for _ in range(1 + named):
            handled = own_store.handle(COUNT, target, lambda _: [tick, tick], command_id=command)
            assert handled.state == 2 * n
    assert len(list(own_store.read_all())) == 8


def test_equal_new_events_are_not_duplicates(own_store: Any) -> None:
    for _ in range(2):
        assert own_store.append("s", new_events(2)).duplicate is False
    assert own_store.version("s") == 3
