"""Divides a worker's `Pull` among the processes of a server, and joins their answers.

Each process feeds its own stores, and process 0 also keeps the worker's reports. If one part fails,
the whole request fails, and the worker opens a new feed as after a lost answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from math import ceil
from typing import TypeVar, cast

from msgspec.structs import replace

from pyesdb.client.calls import call_async
from pyesdb.client.connection import RemoteConnection
from pyesdb.client.link import OutgoingCall
from pyesdb.model.calls.administration import ChangedStores, Pull, Request
from pyesdb.model.calls.feeds import Credit, Pulled
from pyesdb.model.events import Origin
from pyesdb.model.names import SYSTEM
from pyesdb.model.results import StoreReport
from pyesdb.server.calls import visible
from pyesdb.server.calls.call import ClientCall, ClientState
from pyesdb.server.calls.siblings import Siblings
from pyesdb.wire import codec
from pyesdb.wire import messages as m

T = TypeVar("T")


class MergedFeed:
    """The feeds of one client in all processes. `connect` returns its connection to a process."""

    def __init__(
        self,
        siblings: Siblings,
        client: ClientState,
        connect: Callable[[ClientCall, int], Awaitable[RemoteConnection]],
    ) -> None:
        self._siblings, self._client, self._connect = siblings, client, connect
        self._tasks: set[asyncio.Task[None]] = set()
        self._turn = asyncio.Lock()

    def wake(self) -> None:
        """Pass the notice of another process on to the client; see `signals.Waiter`."""
        self._client.feeds.on_sibling_notice()

    def start(self, call: ClientCall, request: Pull | ChangedStores) -> None:
        """On the event loop: answer a request."""
        task = asyncio.create_task(self._answer(call, request))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _answer(self, call: ClientCall, request: Pull | ChangedStores) -> None:
        """Answer one request at a time, and only while the client reads its answers."""
        async with self._turn:
            has_read = asyncio.Event()
            if self._client.defer_if_slow(call.reply, partial(self._client.post, has_read.set)):
                await has_read.wait()
            await self._merge(call, request)

    async def _merge(self, call: ClientCall, request: Pull | ChangedStores) -> None:
        client = self._client
        try:
            if isinstance(request, Pull):
                parts = _divide(request, self._siblings)
                answer = _join(await self._ask_all(call, parts, client.feeds.pull))
            else:
                list_own = partial(visible.administer, client.shared, client.identity)
                parts = [request] * self._siblings.count
                reports = await self._ask_all(call, parts, partial(list_own, on_progress=None))
                answer = _join_reports(reports)
            call.succeed(answer, client.shared.database.node.system)
        except Exception as error:  # noqa: BLE001  (every call is answered)
            call.fail(error)

    async def _ask_all(
        self, call: ClientCall, parts: Sequence[Request[T]], run_own: Callable[..., object]
    ) -> list[T]:
        """Wait for all parts, so that no part of a failed request overtakes the next request."""

        async def ask(number: int, part: Request[T]) -> object:
            if number == self._siblings.own:
                own_answer = self._client.share.blocking.submit(partial(run_own, part))
                return await asyncio.shield(own_answer)
            connection = await self._connect(call, number)
            connection.stores_changed.add(self)
            outgoing = OutgoingCall("request", "", None, m.encode(part), max(0.001, call.left_s))
            body = (await call_async(connection, outgoing)).body
            return codec.decode_answer(part, body, Origin(SYSTEM, 0))

        tasks = [asyncio.create_task(ask(number, part)) for number, part in enumerate(parts)]
        await asyncio.gather(*tasks, return_exceptions=True)
        return cast("list[T]", [task.result() for task in tasks])

    def close(self) -> None:
        """Abandon the requests of a client that has disconnected."""
        for task in self._tasks:
            task.cancel()


def _divide(request: Pull, siblings: Siblings) -> list[Pull]:
    credits_ = [Credit(ceil(one.total / siblings.count), one.per_store) for one in request.credits]
    parts = [
        replace(request, credits=credits_, subscriptions=[], settlements=[], report=report)
        for report in [request.report] + [None] * (siblings.count - 1)
    ]
    for subscription in request.subscriptions:
        parts[siblings.find_owner(subscription.store_id)].subscriptions.append(subscription)
    for settlement in request.settlements:
        parts[siblings.find_owner(settlement.store_id)].settlements.append(settlement)
    return parts


def _join(answers: list[Pulled | None]) -> Pulled | None:
    """Return None if any process has ended its feed. The worker's next feed replaces the others."""
    parts = [part for part in answers if part is not None]
    if len(parts) < len(answers):
        return None
    return Pulled(
        [commit for part in parts for commit in part.commits],
        [other for part in parts for other in part.others],
        [settlement for part in parts for settlement in part.stored],
        _join_reports([part.report for part in parts]),
    )


def _join_reports(reports: list[StoreReport]) -> StoreReport:
    """Cursors are times of one clock, so the earliest one misses no change of any process."""
    stores = [store for report in reports for store in report.stores]
    return StoreReport(min([report.cursor for report in reports]), reports[0].complete, stores)
