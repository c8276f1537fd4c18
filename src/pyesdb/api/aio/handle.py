"""Runs the steps of `AsyncStore.handle` and `state` on the event loop."""

import asyncio
from collections.abc import Awaitable, Generator
from inspect import isasyncgen, isawaitable
from typing import TYPE_CHECKING, Any, TypeVar

from pyesdb.model.errors import SnapshotNotFound

if TYPE_CHECKING:
    from pyesdb.api.decisions import Deadline
    from pyesdb.deciders.handling import Holds, Load, Order, Step

T = TypeVar("T")


async def run_steps(
    store: Any, order: "Order[Any]", steps: "Generator[Step, Any, T]", deadline: "Deadline"
) -> T:
    """Run the steps of a decision or of a load, and return their result."""
    try:
        step = next(steps)
        while True:
            try:
                answer = await _carried_out(store, order, step, deadline)
            except BaseException as error:  # noqa: BLE001  (the generator handles the error)
                step = steps.throw(error)
            else:
                step = steps.send(answer)
    except StopIteration as end:
        return end.value


async def _carried_out(store: Any, order: "Order[Any]", step: "Step", deadline: "Deadline") -> Any:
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
        case h.Propose():
            name, arguments, more = decisions.proposal(order, step, store._place, deadline)
            return await getattr(store, name)(*arguments, **more)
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
        case h.Pause():
            pause = deadline.pause_s(step.retries)
            if pause is not None:
                await asyncio.sleep(pause)
            return pause is not None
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


async def _loaded(store: Any, order: "Order[Any]", step: "Load") -> Any:
    fold = step.fold
    if not isinstance(order.target, str):
        async with store.read_all(select=order.target) as events:
            async for event in events:
                fold.add(event)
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
