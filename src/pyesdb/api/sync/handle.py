"""Runs `Store.handle` and `state` on the calling thread."""

import threading
import time
from collections.abc import Callable, Hashable
from typing import Any

from pyesdb.api.handling import DecisionRunner, S
from pyesdb.deciders.queueing import QueueTicket
from pyesdb.model.events import RecordedEvent


class BlockingRunner(DecisionRunner[S]):
    """Blocks instead of suspending, so `finish` can run its coroutines."""

    async def _result(self, answer: Any) -> Any:
        return answer

    async def _resolve_decision(self, answer: Any) -> Any:
        return answer

    async def _for_each(self, events: Any, add: Callable[[RecordedEvent], None]) -> None:
        for event in events:
            add(event)

    def _create_ticket(self, target: Hashable) -> QueueTicket:
        return QueueTicket((target, None), threading.Event)

    async def _wait(self, event: Any, limit_s: float) -> None:
        event.wait(limit_s)

    async def _sleep(self, pause_s: float) -> None:
        time.sleep(pause_s)  # noqa: ASYNC251  (there is no event loop)
