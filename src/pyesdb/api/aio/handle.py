"""Runs the steps of `AsyncStore.handle` and `state` on the event loop."""

import asyncio
from collections.abc import Awaitable, Generator
from contextlib import suppress
from inspect import isasyncgen, isawaitable
from typing import TYPE_CHECKING, Any, TypeVar

from pyesdb.model.errors import SnapshotNotFound

if TYPE_CHECKING:
    from pyesdb.api.backend import AsyncStoreBackend
    from pyesdb.api.decisions import Deadline
    from pyesdb.deciders.handling import Holds, Load, Order, Queue, Step
    from pyesdb.deciders.queueing import Ticket

T = TypeVar("T")


async def run_steps(
    store: Any, order: "Order[Any]", steps: "Generator[Step, Any, T]", deadline: "Deadline"
) -> T:
    """Run the steps of a decision or of a load, and return their result."""
    from pyesdb.deciders.queueing import Ticket

    ticket = Ticket((store._place, order.target, asyncio.get_running_loop()), asyncio.Event)
    try:
        step = next(steps)
        while True:
            try:
                answer = await _carried_out(store, order, step, deadline, ticket)
            except BaseException as error:  # noqa: BLE001  (the generator handles the error)
                step = steps.throw(error)
            else:
                step = steps.send(answer)
    except StopIteration as end:
        return end.value
    finally:
        ticket.leave()


async def _carried_out(  # noqa: C901  (one case for each step)
    store: Any, order: "Order[Any]", step: "Step", deadline: "Deadline", ticket: "Ticket"
) -> Any:
    """Run one step and return its result."""
    from pyesdb.api import decisions
    from pyesdb.deciders import handling as h

    match step:
        case h.Load():
            return await _loaded(store, order, step)
        case h.Decide():
            return decisions.decision_of(
                await _decided(decisions.decided(order.decide, step.state))
            )
        case h.CatchUp():
            return await _catch_up(await store._store(), deadline)
        case h.Propose():
            name, arguments, more = decisions.proposal(order, step, store._place, deadline)
            result = await getattr(store, name)(*arguments, **more)
            ticket.leave()
            return result
        case h.Reread():
            if span := decisions.stored_span(order, step.result):
                async for event in store.read_all(**span):
                    step.fold.add_stored(event)
            return None
        case h.Holds():
            return await _holds(store, order, step)
        case h.Keep():
            return await store.record_snapshot(
                step.source, order.target, step.version, step.data, step.metadata
            )
        case h.Queue():
            return await _wait_in_queue(step, deadline, ticket)
        case h.Pause():
            return await _paused(deadline.pause_s(step.retries, ticket.followers))
        case h.Known():
            return await store.outcome(order.command_id)


async def _decided(answer: Any) -> Any:
    """Return the result of `decide`: await a coroutine, or collect an asynchronous generator."""
    if isasyncgen(answer):
        return [item async for item in answer]
    if isawaitable(answer):
        waiting: Awaitable[Any] = answer
        return await waiting
    return answer


async def _catch_up(backend: "AsyncStoreBackend", deadline: "Deadline") -> bool:
    if may_lag := backend.may_lag:
        await backend.catch_up(deadline.left)
    return may_lag


async def _wait_in_queue(step: "Queue", deadline: "Deadline", ticket: "Ticket") -> None:
    if ahead := ticket.join(conflicted=step.conflicted):
        with deadline.queueing() as limit_s, suppress(TimeoutError):
            await asyncio.wait_for(ahead.wait(), limit_s)


async def _paused(pause_s: float | None) -> bool:
    if pause_s is not None:
        await asyncio.sleep(pause_s)
    return pause_s is not None


async def _loaded(store: Any, order: "Order[Any]", step: "Load") -> Any:
    fold = step.fold
    if not isinstance(order.target, str):
        async with store.read_all(select=order.target) as events:
            count, event = 0, None
            async for event in events:
                fold.add(event)
                count += 1
            fold.selected = count, 0 if event is None else event.position
            return events.head
    loaded = await store.load(order.target, source=step.source)
    if step.source and loaded.snapshot is None and isinstance(loaded.version, int):
        first = (await store.stream_info(order.target)).first_version
        if first and (
            other := fold.instead(await store.list_snapshots(stream=order.target), first)
        ):
            loaded = await store.load(order.target, source=other)
    if not fold.start(loaded.snapshot):
        loaded = await store.load(order.target)
    async for event in loaded.events:
        fold.add_next(event)
    return loaded.version


async def _holds(store: Any, order: "Order[Any]", step: "Holds") -> bool:
    """Return False if the stream was deleted since the load. Deletion also drops its snapshots."""
    from pyesdb.api.decisions import cut

    if step.base >= 0:
        try:
            await store.read_snapshot(step.source, order.target, step.base)
        except SnapshotNotFound:
            return False
        return True
    info = await store.stream_info(order.target)
    return info.first_version <= step.at or cut(info, (await store.info()).config)
