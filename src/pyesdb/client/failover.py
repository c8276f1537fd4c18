"""Moves a link from a partitioned or impaired node to a healthier node.

The link stays on its node until a better node exists, so reads continue while the cluster has no
majority. If the link's first host is the home of a store, the link returns to that host once the
host has recovered. It also returns from a member that the client's address does not name.
"""

import asyncio
from collections.abc import Coroutine, Generator, Sequence
from contextlib import contextmanager, suppress

from pyesdb.client import reconnecting
from pyesdb.client.handshake import HostPort
from pyesdb.client.reconnecting import Calls, Reconnector
from pyesdb.model.errors import Unavailable
from pyesdb.wire.messages import Welcome

PAUSE_S, PAUSE_MAX_S = 1.5, 30.0
"""The first and the maximum pause between probes of other nodes. The first pause is long enough for
all nodes to notice that a node has stopped."""
OUTAGE_PAUSE_MAX_S = 5.0
"""The longest pause while the node reports an outage."""
HOME_S = 10.0
"""How often the home node is probed.

The link returns after two successful probes in a row, which gives the node time to catch up.
"""


class LinkMover:
    """Decides when a link moves to another node. Runs on the link's event loop."""

    def __init__(self, reconnector: Reconnector, calls: Calls) -> None:
        self._reconnector = reconnector
        self._calls = calls
        self._is_home = False
        """Whether the link returns to the first host, because that host is some store's home."""
        self._unreachable_count = 0
        self.outage = ""
        """The last `Welcome.outage` of the current node."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._transfers: list[None] = []
        """One item for each backup that is being transferred."""

    def make_home(self) -> None:
        """Connect the link if necessary, and prefer its first host. Any thread may call this."""
        if not self._is_home:
            with suppress(RuntimeError):  # the loop is closed, which the next call reports
                self._calls.loop.call_soon_threadsafe(self._make_home)

    def _make_home(self) -> None:
        if self._is_home or self._calls.closed is not None:
            return
        self._is_home = True
        if self._reconnector.task is None:
            self._reconnector.start_additional()
        elif self._reconnector.socket is not None:
            self._restart_probes()

    def record_health(self, welcome: Welcome) -> None:
        """Record the current node's health and members, and probe for a better node."""
        self._unreachable_count, self.outage = welcome.unheard, welcome.outage
        self._reconnector.members.learn(welcome)
        if self._reconnector.can_move:
            self._restart_probes()

    def _restart_probes(self) -> None:
        self.stop()
        count = self._unreachable_count
        hosts, current = self._reconnector.hosts, self._reconnector.place
        other_hosts = [host for host in hosts if host != current]
        if self.outage:  # the host may be a load balancer, which now leads to another node
            other_hosts.append(current)
        if count and other_hosts:
            self._start_task(self._find_better_node(count, other_hosts))
        if (self._is_home or self._reconnector.members.is_detour(current)) and current != hosts[0]:
            self._start_task(self._move_home(count, hosts[0]))

    def _start_task(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _move_home(self, unreachable: int, home: HostPort) -> None:
        was_healthy = False
        while True:
            await asyncio.sleep(HOME_S)
            welcome = await self._fetch_welcome(home)
            is_healthy = welcome is not None and welcome.unheard <= unreachable
            # do not move with a request in flight: it would be executed twice
            is_busy = self._transfers or self._calls.kinds_in_flight() & {"job", "request"}
            if was_healthy and is_healthy and not is_busy and self._reconnector.switch_to(home):
                return
            was_healthy = is_healthy

    async def _find_better_node(self, unreachable: int, other_hosts: Sequence[HostPort]) -> None:
        pause_s = PAUSE_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = min(OUTAGE_PAUSE_MAX_S if self.outage else PAUSE_MAX_S, 2 * pause_s)
            for host in other_hosts:
                welcome = await self._fetch_welcome(host, pause_s if self.outage else 0.0)
                if welcome and welcome.unheard < unreachable and self._move_to(host):
                    return

    def _move_to(self, host: HostPort) -> bool:
        """Move to a host, unless that would abort a job or a transfer. Return True after a move."""
        if self._transfers or "job" in self._calls.kinds_in_flight():
            return False
        cause = Unavailable(
            self.outage or f"{self._reconnector.place[0]} is cut off from other nodes."
        )
        return self._reconnector.switch_to(host, cause)

    async def _fetch_welcome(self, host: HostPort, min_timeout_s: float = 0.0) -> Welcome | None:
        """Probe a node over a new connection. Return its `Welcome`, or None on failure.

        `min_timeout_s` extends the timeout, because even a busy node is better than an outage.
        """
        limit = max(reconnecting.FIRST_CONNECT_S, min_timeout_s)
        try:
            socket = await self._reconnector.dialer.connect(*host, limit)
            try:
                return await self._reconnector.greet(socket, host[0], limit)
            finally:
                socket.transport.abort()
                await socket.wait_closed()
        except Exception:  # noqa: BLE001  (from the network, library or server)
            return None

    @contextmanager
    def postpone(self) -> Generator[None]:
        """Postpone failovers during a transfer, because the file is on this node. Thread-safe."""
        self._transfers.append(None)
        try:
            yield
        finally:
            self._transfers.pop()

    def stop(self) -> None:
        """Cancel all probes."""
        for task in self._tasks:
            task.cancel()

    async def wait_stopped(self) -> None:
        """After `stop`: wait until the probes have closed their connections."""
        if self._tasks:
            await asyncio.wait(self._tasks)
