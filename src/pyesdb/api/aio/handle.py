"""Runs `AsyncStore.handle` and `state` on the event loop."""

import asyncio
from collections.abc import Hashable
from contextlib import suppress
from inspect import isasyncgen

from pyesdb.api.handling import DecisionRunner
from pyesdb.deciders.queueing import QueueTicket
from pyesdb.runtime.concurrency.blocking import resolve


class AsyncRunner[S](DecisionRunner[S, asyncio.Event]):
    """Awaits the store, and `decide` if it is a coroutine or an asynchronous generator."""

    async def _resolve_decision(self, answer: object) -> object:
        return [item async for item in answer] if isasyncgen(answer) else await resolve(answer)

    def _create_ticket(self, target: Hashable) -> QueueTicket[asyncio.Event]:
        return QueueTicket((target, asyncio.get_running_loop()), asyncio.Event)

    async def _wait(self, event: asyncio.Event, limit_s: float) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(event.wait(), limit_s)

    async def _sleep(self, pause_s: float) -> None:
        await asyncio.sleep(pause_s)
