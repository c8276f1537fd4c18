"""Runs `Store.handle` and `state` on the calling thread."""

import threading
import time
from collections.abc import Hashable

from pyesdb.api.handling import DecisionRunner, S
from pyesdb.deciders.queueing import QueueTicket


class BlockingRunner(DecisionRunner[S, threading.Event]):
    """Blocks instead of suspending, so `finish` can run its coroutines."""

    async def _resolve_decision(self, answer: object) -> object:
        return answer

    def _create_ticket(self, target: Hashable) -> QueueTicket[threading.Event]:
        return QueueTicket((target, None), threading.Event)

    async def _wait(self, event: threading.Event, limit_s: float) -> None:
        event.wait(limit_s)

    async def _sleep(self, pause_s: float) -> None:
        time.sleep(pause_s)  # noqa: ASYNC251  (there is no event loop)
