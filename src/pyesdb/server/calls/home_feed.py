"""Divides a worker's feed among the nodes of a cluster, so that each store's home feeds it.

A claim then joins the entry of its append, and no store is polled for lack of a local replica.

Invariants:
- The nodes of a feed never change, so exactly one node feeds a store. When a node fails or returns,
  the feed ends. The worker then releases its events and opens a new feed, as after a failover.
- A divided feed has no cursor, because the nodes share no clock. It begins with all stores.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from pyesdb.client.address import Address
from pyesdb.client.connection import RemoteConnection
from pyesdb.model.calls.administration import Pull
from pyesdb.model.calls.feeds import WORKER_ID_BYTES, Pulled
from pyesdb.model.errors import PyesdbError
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.telemetry.log import server_logger as logger
from pyesdb.server.calls.call import ClientCall, ClientState
from pyesdb.server.calls.merged_feed import MergedFeed, ask_remote, divide, join

PULL_S = 8.0
"""How long another node may take to answer, before the feed continues without it."""
RETURN_S, RETURN_MAX_S = 20.0, 320.0
"""A node that returns joins a feed after this time, in which its replicas catch up and its clients
come back. A node that has failed is first left out for as long, which doubles if it fails again."""

_Nodes = dict[str, RemoteConnection | None]
"""The connections to the nodes that can feed, by name. This node has none."""


class _Part:
    """A feed on another node."""

    def __init__(self, name: str, connection: RemoteConnection, notify: Callable[[], None]) -> None:
        self.name, self._connection, self._notify = name, connection, notify
        self._has_notice = True
        self._has_credit: list[bool] = []

    def wake(self) -> None:
        """Record the node's notice, or the loss of its connection; see `signals.Waiter`."""
        self._has_notice = True
        self._notify()

    def is_due(self, request: Pull) -> bool:
        """Whether the node has news or must get some. Other nodes are spared the call."""
        has_news = request.leaves or bool(request.subscriptions or request.settlements)
        return self._has_notice or has_news or _list_credited(request) != self._has_credit

    async def pull(self, request: Pull, timeout_s: float) -> Pulled | None:
        """Return None if the node has failed, or has ended its feed."""
        self._has_notice, self._has_credit = False, _list_credited(request)
        self._connection.stores_changed.add(self)
        try:
            async with asyncio.timeout(timeout_s):
                return await ask_remote(self._connection, request, timeout_s)
        except (PyesdbError, TimeoutError) as error:
            logger.info("Node %s no longer feeds a worker: %r", self.name, error)
            return None


def _list_credited(request: Pull) -> list[bool]:
    return [credit.total > 0 for credit in request.credits]


@dataclass(slots=True)
class _Division:
    """The feeds of one worker. Feed 0 is on this node, and the `parts` follow."""

    nodes: frozenset[str]
    parts: list[_Part]
    complete_at: float
    """When the feed last included every node that can feed (monotonic seconds)."""
    has_ended: bool = False
    stores: dict[str, tuple[int, int]] = field(default_factory=dict[str, tuple[int, int]])
    """The feed and the incarnation of each reported store."""

    def find_owner(self, store_id: str) -> int:
        return self.stores.get(store_id, (0, 0))[0]

    def add_stores(self, number: int, pulled: Pulled) -> bool:
        """Record a feed's stores. False if an id has moved: two nodes' reports have no order."""
        for store in pulled.report.stores:
            place = number, store.incarnation
            if self.stores.setdefault(store.store_id, place) != place:
                return False
        return True


class HomeFeed(MergedFeed[Pull]):
    """The feeds of one client on all nodes. `connect` returns its connection to a node."""

    def __init__(
        self, client: ClientState, connect: Callable[[Address], Awaitable[RemoteConnection]]
    ) -> None:
        super().__init__(client)
        self._connect = connect
        self._divisions: dict[bytes, _Division] = {}
        self._failures: dict[str, tuple[int, float]] = {}
        """How often each node has failed lately, and until when it is left out."""

    def takes(self, request: Pull) -> bool:
        """From any thread: whether a request belongs to a feed that may be divided."""
        if request.opens is None:
            return request.consumer[:WORKER_ID_BYTES] in self._divisions
        return self._client.shared.options.feeders is not None

    async def _merge(self, call: ClientCall, request: Pull) -> Pulled | None:
        worker, divisions = request.consumer[:WORKER_ID_BYTES], self._divisions
        if request.opens is not None:
            nodes, has_feed = await self._connect_nodes(), self._client.feeds.has_feed
            parts = [_Part(name, link, self.wake) for name, link in nodes.items() if link]
            self._divisions = divisions = {
                id_: divisions[id_] for id_ in filter(has_feed, divisions)
            }
            divisions[worker] = _Division(frozenset(nodes), parts, time.monotonic())
            if parts:
                opens = replace(request.opens, nodes=tuple(nodes), cursor=b"")
                request = replace(request, opens=opens)
        division = divisions.pop(worker, None) if request.leaves else divisions.get(worker)
        if division is None or (division.has_ended and not request.leaves):
            return None
        if not division.parts:
            return await self._run_own(partial(self._client.feeds.pull, request))
        pulled = await self._pull_all(call, division, request)
        return pulled and replace(pulled, report=replace(pulled.report, cursor=b""))

    async def _pull_all(
        self, call: ClientCall, division: _Division, request: Pull
    ) -> Pulled | None:
        """Ask this node first, so that an invalid request does not count as a node's failure."""
        requests = divide(request, 1 + len(division.parts), division.find_owner)
        own = await self._run_own(partial(self._client.feeds.pull, requests[0]))
        if own is None:
            return None
        due = {n: part for n, part in enumerate(division.parts, 1) if part.is_due(requests[n])}
        timeout_s = min(PULL_S, 0.8 * call.left_s)
        pulls = [part.pull(requests[number], timeout_s) for number, part in due.items()]
        answers = {0: own}
        for number, answer in zip(due, await asyncio.gather(*pulls), strict=True):
            if answer is None:
                self._leave_out(due[number].name)
                self._end(division)  # the other nodes' claims still reach the worker
            else:
                answers[number] = answer
        if request.opens is not None and division.has_ended:  # the report would lack stores
            return None
        if not all(division.add_stores(number, answer) for number, answer in answers.items()):
            return None
        return join(list(answers.values()))

    def _end(self, division: _Division) -> None:
        if not division.has_ended:
            division.has_ended = True
            self.wake()

    def _leave_out(self, name: str) -> None:
        now, (count, until) = time.monotonic(), self._failures.get(name, (0, 0.0))
        if now >= until:
            count = count + 1 if now < until + RETURN_MAX_S else 1
            self._failures[name] = count, now + Backoff(RETURN_S, RETURN_MAX_S).after(count)

    async def _connect_nodes(self) -> _Nodes:
        feeders, now = self._client.shared.options.feeders, time.monotonic()
        assert feeders is not None
        addresses = feeders()
        nodes: _Nodes = {name: None for name, address in addresses.items() if address is None}
        if self._client.shared.database.node.system.health.is_halted:
            return nodes  # `FeedHub.check` would end each divided feed at once
        attempts = {
            name: asyncio.shield(self._connect(address))
            for name, address in addresses.items()
            if address is not None and now >= self._failures.get(name, (0, 0.0))[1]
        }
        results = await asyncio.gather(*attempts.values(), return_exceptions=True)
        for name, connection in zip(attempts, results, strict=True):
            if isinstance(connection, RemoteConnection) and _can_feed(connection):
                nodes[name] = connection
        return nodes

    def check(self) -> None:
        """End the feeds that need other nodes now. A node that hangs sends no notice."""
        if self._divisions:
            self._spawn(self._compare_nodes(list(self._divisions.values())))

    async def _compare_nodes(self, divisions: list[_Division]) -> None:
        nodes = (await self._connect_nodes()).keys()
        now = time.monotonic()
        for division in divisions:
            if nodes == division.nodes:
                division.complete_at = now
            elif not nodes >= division.nodes or now >= division.complete_at + RETURN_S:
                self._end(division)


def _can_feed(connection: RemoteConnection) -> bool:
    link = connection.link
    is_well = link.connected and not link.moving.outage
    return is_well and link.welcome is not None and link.welcome.divides_feeds
