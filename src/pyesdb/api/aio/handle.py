"""Runs `AsyncStore.handle` and `state` on the event loop."""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from inspect import isasyncgen
from typing import Any

from pyesdb.api.handling import DecisionRunner, S
from pyesdb.deciders.queueing import QueueTicket
from pyesdb.model.events import RecordedEvent
from pyesdb.runtime.concurrency.blocking import resolve


class AsyncRunner(DecisionRunner[S]):
    """Awaits the store, and `decide` if it is a coroutine or an asynchronous generator."""

    def _result(self, answer: Any) -> Awaitable[Any]:
        return answer

    async def _resolve_decision(self, answer: Any) -> Any:
        return [item async for item in answer] if isasyncgen(answer) else await resolve(answer)

    async def _for_each(self, events: Any, add: Callable[[RecordedEvent], None]) -> None:
        async for event in events:
            add(event)

    def _create_ticket(self, target: Hashable) -> QueueTicket:
        return QueueTicket((target, asyncio.get_running_loop()), asyncio.Event)

    async def _wait(self, event: Any, limit_s: float) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(event.wait(), limit_s)

    async def _sleep(self, pause_s: float) -> None:
        await asyncio.sleep(pause_s)
