"""Runs the steps of `Store.handle` and `state` on the calling thread."""

import threading
import time
from collections.abc import Generator
from typing import TYPE_CHECKING, Any, TypeVar

from pyesdb.model.errors import SnapshotNotFound

if TYPE_CHECKING:
    from pyesdb.api.backend import StoreBackend
    from pyesdb.api.decisions import Deadline
    from pyesdb.deciders.handling import Holds, Load, Order, Queue, Step
    from pyesdb.deciders.queueing import Ticket

T = TypeVar("T")


def run_steps(
    store: Any, order: "Order[Any]", steps: "Generator[Step, Any, T]", deadline: "Deadline"
) -> T:
    """Run the steps of a decision or of a load, and return their result."""
    from pyesdb.deciders.queueing import Ticket

    ticket = Ticket((store._place, order.target, None), threading.Event)
    try:
        step = next(steps)
        while True:
            try:
                answer = _carried_out(store, order, step, deadline, ticket)
            except BaseException as error:  # noqa: BLE001  (the generator handles the error)
                step = steps.throw(error)
            else:
                step = steps.send(answer)
    except StopIteration as end:
        return end.value
    finally:
        ticket.leave()


def _carried_out(  # noqa: C901  (one case for each step)
    store: Any, order: "Order[Any]", step: "Step", deadline: "Deadline", ticket: "Ticket"
) -> Any:
    """Run one step and return its result."""
    from pyesdb.api import decisions
    from pyesdb.deciders import handling as h

    match step:
        case h.Load():
            return _loaded(store, order, step)
        case h.Decide():
            return decisions.decision_of(decisions.decided(order.decide, step.state))
        case h.CatchUp():
            return _catch_up(store._store(), deadline)
        case h.Propose():
            name, arguments, more = decisions.proposal(order, step, store._place, deadline)
            result = getattr(store, name)(*arguments, **more)
            ticket.leave()
            return result
        case h.Reread():
            if span := decisions.stored_span(order, step.result):
                for event in store.read_all(**span):
                    step.fold.add_stored(event)
            return None
        case h.Holds():
            return _holds(store, order, step)
        case h.Keep():
            return store.record_snapshot(
                step.source, order.target, step.version, step.data, step.metadata
            )
        case h.Queue():
            return _wait_in_queue(step, deadline, ticket)
        case h.Pause():
            return _paused(deadline.pause_s(step.retries, ticket.followers))
        case h.Known():
            return store.outcome(order.command_id)


def _catch_up(backend: "StoreBackend", deadline: "Deadline") -> bool:
    if may_lag := backend.may_lag:
        backend.catch_up(deadline.left)
    return may_lag


def _wait_in_queue(step: "Queue", deadline: "Deadline", ticket: "Ticket") -> None:
    if ahead := ticket.join(conflicted=step.conflicted):
        with deadline.queueing() as limit_s:
            ahead.wait(limit_s)


def _paused(pause_s: float | None) -> bool:
    if pause_s is not None:
        time.sleep(pause_s)
    return pause_s is not None


def _loaded(store: Any, order: "Order[Any]", step: "Load") -> Any:
    fold = step.fold
    if not isinstance(order.target, str):
        events = store.read_all(select=order.target)
        count, event = 0, None
        for event in events:
            fold.add(event)
            count += 1
        fold.selected = count, 0 if event is None else event.position
        return events.head
    loaded = store.load(order.target, source=step.source)
    if step.source and loaded.snapshot is None and isinstance(loaded.version, int):
        first = (store.stream_info(order.target)).first_version
        if first and (other := fold.instead(store.list_snapshots(stream=order.target), first)):
            loaded = store.load(order.target, source=other)
    if not fold.start(loaded.snapshot):
        loaded = store.load(order.target)
    for event in loaded.events:
        fold.add_next(event)
    return loaded.version


def _holds(store: Any, order: "Order[Any]", step: "Holds") -> bool:
    """Return False if the stream was deleted since the load. Deletion also drops its snapshots."""
    from pyesdb.api.decisions import cut

    if step.base >= 0:
        try:
            store.read_snapshot(step.source, order.target, step.base)
        except SnapshotNotFound:
            return False
        return True
    info = store.stream_info(order.target)
    return info.first_version <= step.at or cut(info, store.info().config)
