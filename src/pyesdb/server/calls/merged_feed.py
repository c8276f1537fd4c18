"""Divides a worker's `Pull` among several feeds, and joins their answers.

The feeds are in the processes of a server, or on the nodes of a cluster (`home_feed`). Each feeds
other stores, under the same consumer id, and the first one also keeps the worker's reports.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from itertools import zip_longest
from math import ceil
from typing import cast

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


class MergedFeed[R](ABC):
    """Answers the requests of one client's workers from several feeds, on the event loop."""

    def __init__(self, client: ClientState) -> None:
        self._client = client
        self._tasks: set[asyncio.Task[None]] = set()
        self._turn = asyncio.Lock()

    def wake(self) -> None:
        """Pass the notice of another feed on to the client; see `signals.Waiter`."""
        self._client.feeds.on_sibling_notice()

    def start(self, call: ClientCall, request: R) -> None:
        """Answer a request."""
        self._spawn(self._answer(call, request))

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _answer(self, call: ClientCall, request: R) -> None:
        """Answer one request at a time, and only while the client reads its answers."""
        async with self._turn:
            has_read = asyncio.Event()
            if self._client.defer_if_slow(call.reply, partial(self._client.post, has_read.set)):
                await has_read.wait()
            try:
                answer = await self._merge(call, request)
                call.succeed(answer, self._client.shared.database.node.system)
            except Exception as error:  # noqa: BLE001  (every call is answered)
                call.fail(error)

    @abstractmethod
    async def _merge(self, call: ClientCall, request: R) -> object:
        """Ask the feeds, and return their joined answer."""

    async def _run_own[T](self, function: Callable[[], T]) -> T:
        return await asyncio.shield(self._client.share.blocking.submit(function))

    def close(self) -> None:
        """Abandon the requests of a client that has disconnected."""
        for task in self._tasks:
            task.cancel()


class ProcessFeed(MergedFeed[Pull | ChangedStores]):
    """The feeds of one client in all processes. `connect` returns its connection to a process.

    If one part fails, the whole request fails, and the worker opens a new feed.
    """

    def __init__(
        self,
        siblings: Siblings,
        client: ClientState,
        connect: Callable[[ClientCall, int], Awaitable[RemoteConnection]],
    ) -> None:
        super().__init__(client)
        self._siblings, self._connect = siblings, connect

    async def _merge(self, call: ClientCall, request: Pull | ChangedStores) -> object:
        client, count = self._client, self._siblings.count
        if isinstance(request, Pull):
            parts = divide(request, count, self._siblings.find_owner)
            return join(await self._ask_all(call, parts, client.feeds.pull))
        list_own = partial(visible.administer, client.shared, client.identity, on_progress=None)
        return _join_reports(await self._ask_all(call, [request] * count, list_own))

    async def _ask_all[T](
        self, call: ClientCall, parts: Sequence[Request[T]], run_own: Callable[..., object]
    ) -> list[T]:
        """Wait for all parts, so that no part of a failed request overtakes the next request."""

        async def ask(number: int, part: Request[T]) -> object:
            if number == self._siblings.own:
                return await self._run_own(partial(run_own, part))
            connection = await self._connect(call, number)
            connection.stores_changed.add(self)
            return await ask_remote(connection, part, call.left_s)

        tasks = [asyncio.create_task(ask(number, part)) for number, part in enumerate(parts)]
        await asyncio.gather(*tasks, return_exceptions=True)
        return cast("list[T]", [task.result() for task in tasks])


async def ask_remote[T](connection: RemoteConnection, request: Request[T], timeout_s: float) -> T:
    """Send a request to another process or node."""
    outgoing = OutgoingCall("request", "", None, m.encode(request), max(0.001, timeout_s))
    body = (await call_async(connection, outgoing)).body
    return codec.decode_answer(request, body, Origin(SYSTEM, 0))


def divide(request: Pull, count: int, find_owner: Callable[[str], int]) -> list[Pull]:
    """Return a request for each of `count` feeds. `find_owner` returns a store's feed."""
    if request.opens is not None:
        request = replace(request, opens=replace(request.opens, parts=count))
    credits_ = [Credit(ceil(one.total / count), one.per_store) for one in request.credits]
    parts = [
        replace(request, credits=credits_, subscriptions=[], settlements=[], report=report)
        for report in [request.report] + [None] * (count - 1)
    ]
    for subscription in request.subscriptions:
        parts[find_owner(subscription.store_id)].subscriptions.append(subscription)
    for settlement in request.settlements:
        parts[find_owner(settlement.store_id)].settlements.append(settlement)
    return parts


def join(answers: Sequence[Pulled | None]) -> Pulled | None:
    """Return None if any feed has ended. The worker's next feed replaces the others."""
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
    if reports[0].complete:  # a worker scans from the end, where each feed has its latest changes
        rows = zip_longest(*[reversed(report.stores) for report in reversed(reports)])
        stores = [store for row in rows for store in row if store is not None][::-1]
    return StoreReport(min([report.cursor for report in reports]), reports[0].complete, stores)
