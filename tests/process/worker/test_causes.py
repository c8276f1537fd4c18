"""`record_cause`: the events that a consumer appends name their cause and their correlation."""

from __future__ import annotations

from typing import Any

from pyesdb import Decider, NewEvent, select
from tests.support.worker.harness import Harness, result_of

NOTHING = Decider(initial=int, evolve=lambda state, _: state)


def chain(rig: Harness, **options: Any) -> Any:
    """A worker that answers A with B, and B with C."""
    worker = rig.worker(**options)
    worker.consumer("b", select.event_type("A"))(
        lambda store, a: store.append(a.stream, NewEvent("B"), command_id=a.effect_id("b"))
    )
    worker.consumer("c", select.event_type("B"))(
        lambda store, b: store.handle(NOTHING, b.stream, lambda _: NewEvent("C", metadata={"n": 1}))
    )
    return worker


def test_each_reaction_names_its_own_cause(rig: Harness) -> None:
    store = rig.db.create_store("t-1")
    store.append("one", NewEvent("A"))
    store.append("two", NewEvent("A", metadata={"correlation_id": "request-7", "user": "ada"}))
    result_of(chain(rig, record_cause=True).run_until_idle())
    for stream in ("one", "two"):
        a, b, c = store.read(stream)
        correlation = "request-7" if stream == "two" else str(a.id)
        assert b.metadata == {"causation_id": str(a.id), "correlation_id": correlation}
        assert c.metadata == NewEvent("C", metadata={"n": 1}).caused_by(b).metadata


def test_the_option_changes_no_repeated_effect(local: Harness) -> None:
    store = local.db.create_store("t-1")
    store.append("s", NewEvent("A"))
    chain(local).run_until_idle()
    store.reset_subscription("b", after=0)
    chain(local, record_cause=True).run_until_idle()
    assert [event.metadata for event in store.read("s")] == [{}, {}, {"n": 1}]
