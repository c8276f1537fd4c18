"""The entry point for all protocols: authenticates, connects and disconnects clients."""

import asyncio
import time
from collections.abc import Callable

from pyesdb.embedded.database import EmbeddedDatabase
from pyesdb.model.access import UNKNOWN
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import (
    AccessDenied,
    ConnectionLost,
    Ended,
    PyesdbError,
    Unauthenticated,
    Unavailable,
)
from pyesdb.model.members import NodeHealth
from pyesdb.runtime.concurrency.signals import AsyncWaiter
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import server_logger as logger
from pyesdb.server.access.rights import Identity
from pyesdb.server.access.tokens import Authenticator, check_browser
from pyesdb.server.asgi import Scope
from pyesdb.server.calls.caller import Caller, CommonHandlers, Observer
from pyesdb.server.calls.forwarding import PeerTracker
from pyesdb.server.calls.queries import QuickQueries
from pyesdb.server.calls.requests import RequestRunner
from pyesdb.server.calls.shared import ServiceOptions, SharedState

DRAIN_S = 10.0
"""How long calls in flight may take after the server begins to stop."""
_DRAIN_CHECK_S = 0.02
_RETRY_S, _CHECK_S = 1.0, 5.0
"""The delay after a failed read of the tokens, and the interval between connection checks."""
_CHECK_IN_CLUSTER_S = 1.0
"""Shorter in a cluster, where a halted node forwards its queued calls only at the next check."""


class Service:
    """Serves one database to clients."""

    def __init__(self, database: EmbeddedDatabase, options: ServiceOptions) -> None:
        self.shared = SharedState(database, options)
        self.tokens = Authenticator(database.node, **options.access)
        self.callers: set[Caller] = set()
        self._authenticate = options.authenticate
        forwarding = options.nodes and PeerTracker(options.nodes)
        self._handlers = CommonHandlers(QuickQueries(), RequestRunner(database), forwarding)
        self._watch_task: asyncio.Task[None] | None = None
        self._refresh_waiter: AsyncWaiter | None = None
        """Stays registered with the catalog's signal as long as the cached tokens are current."""

    async def identify(
        self, scope: Scope, digest: bytes | None = None, *, is_request: bool = False
    ) -> Identity:
        """Return the sender's identity. Audits a refusal, and raises AccessDenied.

        For `digest`, see `Authenticator`. The HTTP API and the console set `is_request`. The
        catalog is then read only if the tokens may have changed. Cross-origin requests are refused
        even if the application supplies `authenticate`, because that function may accept cookies.
        """
        identity = await self._find_identity(scope, digest, is_request=is_request)
        if identity.expires and (error := identity.expiry_error(to_datetime(now_us()))):
            loop = asyncio.get_running_loop()
            self.shared.refusals.add(loop, identity.name, identity.host, str(error))
            raise error
        return identity

    async def _find_identity(
        self, scope: Scope, digest: bytes | None, *, is_request: bool
    ) -> Identity:
        host = str((scope.get("client") or ("",))[0])
        try:
            if self._authenticate is None:
                is_current = is_request and self._has_current_tokens()
                return await self.tokens.identify(scope, digest, is_current=is_current)
            if is_request:
                check_browser(dict(scope["headers"]), None, scope.get("scheme", ""))
            identity = self._authenticate(scope)
            if identity is None:
                raise Unauthenticated("The client is not known.")
        except PyesdbError as error:
            if isinstance(error, AccessDenied):
                self.shared.refusals.add(asyncio.get_running_loop(), UNKNOWN, host, str(error))
            redacted = self.shared.paths.error(error, None)
            raise redacted from (None if redacted is error else error)
        # The application may have passed lists, but an identity must be hashable.
        stores, rights = tuple(identity.stores), frozenset(identity.rights)
        return identity._replace(stores=stores, rights=rights, host=identity.host or host)

    def _has_current_tokens(self) -> bool:
        return self._refresh_waiter in self.shared.database.node.system.changes.head.waiting

    def connect(self, identity: Identity, address: str, observer: Observer | None = None) -> Caller:
        """Connect a client, and count it against its token's share.

        Raises Unavailable if the client cannot be served.
        """
        if self.shared.health.is_stopping:
            raise Unavailable("The server is stopping.")
        if identity.calls_per_second and self.shared.is_child:
            raise AccessDenied(
                f"The token {identity.name!r} has a rate limit, which only process 0 of the server "
                "can apply. Connect without choosing a process."
            )
        observer = observer or Observer()
        caller = Caller(self.shared, self._handlers, identity, address, observer, self.callers)
        if self._watch_task is None or self._watch_task.done():
            self._watch_task = asyncio.create_task(self._watch_connections())
        self._check_token(caller)
        return caller

    def _check_token(self, caller: Caller) -> None:
        if self._authenticate is None and not self.tokens.accepts(caller.client.identity):
            caller.revoke(
                Unauthenticated("The token was removed or replaced. Connect with a new one.")
            )

    async def _watch_connections(self) -> None:
        """End the connections that are stuck, or whose token was removed by any process."""
        node = self.shared.database.node
        changes = node.system.changes
        interval_s = _CHECK_S if node.replication is None else min(_CHECK_S, _CHECK_IN_CLUSTER_S)
        waiter = AsyncWaiter(asyncio.get_running_loop())
        try:
            while self.callers:
                self._refresh_waiter = None
                changes.head.add(waiter)
                try:
                    await self.tokens.refresh()
                except Ended:
                    return
                except PyesdbError as error:
                    logger.warning("The access tokens cannot be read: %s", error)
                    await asyncio.sleep(_RETRY_S)
                    continue
                self._refresh_waiter = waiter
                for caller in list(self.callers):
                    self._check_token(caller)
                    caller.check()
                await waiter.wait(interval_s)
        finally:
            changes.head.discard(waiter)

    def report_health(self, record: NodeHealth) -> None:
        """From any thread: record the node's health, and notify clients of a change.

        When an outage begins, forwarding nodes are disconnected. They then try this node last.
        """
        previous = self.shared.health.record
        self.shared.health.update(record)
        self.shared.meter.unreachable = record.penalty
        is_new_outage = bool(record.outage) and not previous.outage
        has_changed = (record.penalty, record.outage) != (previous.penalty, previous.outage)
        if has_changed or record.members != previous.members:
            for caller in list(self.callers):
                if is_new_outage and caller.client.identity.is_forwarded:
                    # The other node then forwards the calls and watches to its next choice.
                    caller.client.post(caller.end, ConnectionLost(record.outage))
                else:
                    caller.client.post(caller.observer.on_health_changed)

    async def drain(self, is_forced: Callable[[], bool]) -> None:
        """Refuse new calls, ask clients to reconnect, and wait for the calls in flight."""
        self.shared.health.is_stopping = True
        for caller in self.callers:
            caller.observer.leave()
        deadline = time.monotonic() + DRAIN_S
        while any(caller.is_busy for caller in self.callers) and not is_forced():
            if time.monotonic() > deadline:
                logger.warning("The server is stopping before all calls were answered.")
                return
            await asyncio.sleep(_DRAIN_CHECK_S)

    def close(self) -> None:
        """Stop the threads, and write pending refusals to the audit."""
        self.shared.close()
        self.tokens.close()
