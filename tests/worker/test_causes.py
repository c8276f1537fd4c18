"""`record_cause`: the events that a consumer appends name their cause and their correlation."""

from typing import Any

import pytest

from pyesdb import Decider, NewEvent, StoreRemoved, select
from pyesdb.api.for_workers import bind_to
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


def test_each_reaction_records_its_own_cause(rig: Harness) -> None:
    store = rig.db.create_store("t-1")
    store.append("one", NewEvent("A"))
    store.append("two", NewEvent("A", metadata={"correlation_id": "request-7", "user": "ada"}))
    result_of(chain(rig, record_cause=True).run_until_idle())
    for stream in ("one", "two"):
        a, b, c = store.read(stream)
        correlation = "request-7" if stream == "two" else str(a.id)
        assert b.metadata == {"causation_id": str(a.id), "correlation_id": correlation}
        assert c.metadata == NewEvent("C", metadata={"n": 1}).caused_by(b).metadata


def test_enabling_record_cause_does_not_duplicate_repeated_effects(local: Harness) -> None:
    store = local.db.create_store("t-1")
    store.append("s", NewEvent("A"))
    chain(local).run_until_idle()
    store.reset_subscription("b", after=0)
    chain(local, record_cause=True).run_until_idle()
    assert [event.metadata for event in store.read("s")] == [{}, {}, {"n": 1}]


@pytest.mark.parametrize("record_cause", [True, False])
def test_a_batch_consumer_that_sets_no_cause_is_warned_once(
    local: Harness, caplog: pytest.LogCaptureFixture, *, record_cause: bool
) -> None:
    stores = [local.db.create_store(store_id) for store_id in ("t-1", "t-2")]
    worker, selected = local.worker(record_cause=record_cause), select.event_type("A")
    worker.consumer("outbox", selected, batch=10)(lambda *_: None)
    worker.consumer("careful", selected, batch=10)(
        lambda store, events: store.append("b", [NewEvent("B").caused_by(a) for a in events])
    )
    worker.consumer("careless", selected, batch=10)(
        lambda store, _: store.append("c", NewEvent("C"))
    )
    for store in stores:
        store.append("a", NewEvent("A"))
    worker.run_until_idle()
    warnings = ["'careless' appends" in record.getMessage() for record in caplog.records]
    assert warnings == [True] * record_cause
    assert [store.read("c").first().metadata for store in stores] == [{}, {}]


def test_the_plain_handle_of_a_consumer_does_not_write_to_a_recreated_store(local: Harness) -> None:
    removed = local.db.create_store("t-1").info()
    handle = local.db.store("t-1", metadata={"causation_id": "1"})
    bind_to(handle, removed.incarnation)  # as a worker does, without looking the store up
    local.db.remove_store("t-1", purge=True)
    later = local.db.create_store("t-1")
    with pytest.raises(StoreRemoved):
        handle.plain().append("s", NewEvent("E"))
    assert not later.exists("s")
