"""`handle` takes two calls, and returns the state that a fresh load would compute."""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

import pytest

from pyesdb import Append, Decider, NewEvent, select
from pyesdb.api.aio.store import AsyncStore
from pyesdb.api.sync.store import Store
from pyesdb.client.store import AsyncRemoteStore, SyncRemoteStore
from pyesdb.embedded.store import EmbeddedStore
from pyesdb.engine.store.writing import batch, proposer
from pyesdb.model.commands import AppendEvents
from tests.support.contract.shop import Renamed, versioned
from tests.support.tracing import Traces

EVENTS = Decider(initial=tuple, evolve=lambda events, event: (*events, event))
"""Two recorded events are equal only if all their fields are."""
HALL = select.tags("hall") | select.stream("b") & select.event_type("Noted")
CONSTANT = NewEvent("Constant", tags=["hall"])


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the methods through which store handles have called their backends."""
    names: list[str] = []

    def count(kind: type, name: str) -> None:
        method = getattr(kind, name)
        monkeypatch.setattr(kind, name, lambda *a, **k: names.append(name) or method(*a, **k))

    for kind in (Store, AsyncStore):
        for name in ("read", "read_all", "_read_selected", "_ask", "_submit"):
            count(kind, name)
    return names


def omit_the_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Answer appends without their time, as a store does after an interrupted commit."""
    for module in (batch, proposer):
        monkeypatch.setattr(module, "add_entry_time", lambda _command, outcome, _created: outcome)


def various() -> list[NewEvent]:
    when = datetime(2020, 1, 2, tzinfo=UTC)
    return [
        NewEvent("Plain"),
        NewEvent("Full", {"n": 1.5}, metadata={"by": "é"}, tags=["z", "hall"], time=when),
        NewEvent("Binary", bytearray(b"\x00"), content_type="image/png", id=uuid4()),
        CONSTANT,
        CONSTANT,
    ]


def interleaved() -> list[Append]:
    noted = [NewEvent("Noted"), NewEvent("Other")]
    return [Append("b", noted), Append("s", various()), Append("c", []), Append("b", various())]


@pytest.mark.parametrize("target", ["s", HALL], ids=["stream", "selector"])
@pytest.mark.parametrize("decision", [various, interleaved, list])
def test_handle_needs_one_read_and_one_append_and_returns_the_current_state(
    own_store: Any, calls: list[str], target: Any, decision: Callable[[], list[Any]]
) -> None:
    for _ in range(2):
        own_store.append("elsewhere", NewEvent("Other"))
        calls.clear()
        state = own_store.handle(EVENTS, target, lambda _: decision()).state
        assert calls == ["_ask" if target == "s" else "_read_selected", "_submit"]
        assert state == own_store.state(EVENTS, target).state
        assert bool(state) == (decision is not list)


@pytest.mark.parametrize("target", ["s", HALL], ids=["stream", "selector"])
def test_context_metadata_costs_no_extra_call(
    db: Any, own_store: Any, calls: list[str], target: Any
) -> None:
    store = db.store(own_store.id, metadata={"user": "ada", "by": "default"})
    state = store.handle(EVENTS, target, lambda _: interleaved()).state
    assert calls == ["_ask" if target == "s" else "_read_selected", "_submit"]
    assert state == own_store.state(EVENTS, target).state
    assert {event.metadata["user"] for event in state} == {"ada"}


def test_registered_types_are_decoded_and_upcast(db: Any, own_store: Any, calls: list[str]) -> None:
    types = versioned()
    types.untyped("Unknown")
    typed = db.store(own_store.id, types=types)
    own_store.append("s", NewEvent("Paid", {"amount": 2}))
    calls.clear()
    state = typed.handle(EVENTS, "s", lambda _: [Renamed(5, "EUR"), NewEvent("Unknown")]).state
    assert calls == ["_ask", "_submit"]
    assert state[:2] == (Renamed(200, "CHF"), Renamed(5, "EUR"))
    assert state == typed.state(EVENTS, "s").state


def test_the_state_has_the_event_ids_that_are_derived_from_an_effect_id(own_store: Any) -> None:
    own_store.append("cause", NewEvent("E"))
    effect = own_store.read("cause").first().effect_id("react")
    states = [
        own_store.handle(EVENTS, "s", lambda _: various(), command_id=effect).state
        for _ in range(2)
    ]
    assert states == [own_store.state(EVENTS, "s").state] * 2


@pytest.mark.parametrize("has_time", [True, False])
def test_events_that_retention_hides_at_once_are_in_the_state(
    own_store: Any, monkeypatch: pytest.MonkeyPatch, *, has_time: bool
) -> None:
    if not has_time:
        omit_the_time(monkeypatch)
    own_store.append("s", NewEvent("E"))
    own_store.set_stream_metadata("s", max_count=1)
    state = own_store.handle(EVENTS, "s", lambda _: various()).state
    assert list(state) == own_store.read_all(hidden=True).to_list()


def test_handle_reads_the_events_back_after_a_resent_command(
    own_store: Any, calls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a lost connection: the caller gets the answer to the second copy."""
    submit, submit_async = Store._submit, AsyncStore._submit

    def twice(store: Store, command: AppendEvents, timeout: float) -> Any:
        submit(store, command, timeout)
        return submit(store, command, timeout)

    async def twice_async(store: AsyncStore, command: AppendEvents, timeout: float) -> Any:
        await submit_async(store, command, timeout)
        return await submit_async(store, command, timeout)

    monkeypatch.setattr(Store, "_submit", twice)
    monkeypatch.setattr(AsyncStore, "_submit", twice_async)
    calls.clear()
    handled = own_store.handle(EVENTS, "s", lambda _: various())
    assert (handled.result.duplicate, calls[-1]) == (True, "read_all")
    assert handled.state == own_store.state(EVENTS, "s").state


@pytest.mark.not_on(
    "processes",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
@pytest.mark.parametrize("target", ["s", HALL], ids=["stream", "selector"])
def test_handle_reads_the_events_back_if_the_answer_has_no_timestamp(
    own_store: Any, calls: list[str], monkeypatch: pytest.MonkeyPatch, target: Any
) -> None:
    omit_the_time(monkeypatch)
    calls.clear()
    state = own_store.handle(EVENTS, target, lambda _: interleaved()).state
    assert calls[1:] == ["_submit", "read_all"]
    assert state == own_store.state(EVENTS, target).state


@pytest.mark.slow
def test_the_returned_state_includes_the_stored_traceparent(
    db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    traces = Traces(monkeypatch)
    store = db.create_store("shop", record_traceparent=True)
    with traces.span():
        state = store.handle(EVENTS, "s", lambda _: various()).state
    assert all("traceparent" in event.metadata for event in state)
    assert state == store.state(EVENTS, "s").state


MEGABYTE = 1_048_300
COUNTER = Decider(initial=int, evolve=lambda count, _: count + 1, complete=True)


@pytest.mark.parametrize(
    ("count", "interval"), [(0, 9), (5, 9), (500, 9), (500, 1000), (500, None)], ids=str
)
def test_a_load_is_one_query(
    own_store: Any, calls: list[str], monkeypatch: pytest.MonkeyPatch, count: int, interval: Any
) -> None:
    if count:
        own_store.append("s", [NewEvent("E", {"n": number}) for number in range(count)])
        own_store.handle(COUNTER, "s", lambda _: None, snapshot_every=interval)
    for backend in EmbeddedStore, SyncRemoteStore, AsyncRemoteStore:
        monkeypatch.delattr(backend, "resume")
    calls.clear()
    assert own_store.state(COUNTER, "s").state == count
    own_store.handle(COUNTER, "s", lambda _: NewEvent("E"), snapshot_every=interval)
    assert calls == ["_ask", "_ask", "_submit"]


@pytest.mark.parametrize(
    ("state_bytes", "sizes"),
    [(10, [MEGABYTE] * 9), (10, [10] * 70 + [MEGABYTE] * 9), (4_194_000, [MEGABYTE] * 5)],
    ids=["large events", "small events first", "large snapshot"],
)
def test_a_load_may_exceed_one_message(own_store: Any, state_bytes: int, sizes: list[int]) -> None:
    def evolve(state: str, event: Any) -> str:
        return f"{state} {len(event.data)}" if state else "x" * state_bytes

    decider = Decider(initial=str, evolve=evolve)
    own_store.handle(decider, "s", lambda _: NewEvent("E"), snapshot_every=1)
    assert len(own_store.list_snapshots()) == 1
    for size in sizes:
        own_store.append("s", NewEvent("E", bytes(size)))
    assert own_store.state(decider, "s").state.split()[1:] == list(map(str, sizes))
