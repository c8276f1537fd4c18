"""What all connections of a server share: the database, its stores, and the threads for queries."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from pyesdb.model import administration as a
from pyesdb.model.commands import Command
from pyesdb.model.errors import (
    AccessDenied,
    PyesdbError,
    StoreNotFound,
    StoreRemoved,
    StoreStarting,
)
from pyesdb.model.names import SYSTEM
from pyesdb.node import full_disk
from pyesdb.node.replicas import copies
from pyesdb.server.access.audit import Refusals
from pyesdb.server.access.paths import Paths
from pyesdb.server.calls.quick_queries import QuickQueries
from pyesdb.server.calls.requests import RecordedRequests, Requests
from pyesdb.server.calls.shares import THREADS, Shares
from pyesdb.server.calls.transfers import Transfers
from pyesdb.server.calls.workers import Workers
from pyesdb.server.monitoring.metrics import Meter
from pyesdb.telemetry.log import logger
from pyesdb.wire import files

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Sequence

    from pyesdb.api.backend import OnProgress
    from pyesdb.cluster.admin.lost_logs import Recovery
    from pyesdb.cluster.admin.status import Overview
    from pyesdb.embedded.database import EmbeddedDatabase
    from pyesdb.embedded.store import EmbeddedStore
    from pyesdb.model.results import StoreFigures
    from pyesdb.server.access.rights import Identity, Need
    from pyesdb.server.calls.forwarding import Forwarding
    from pyesdb.store.runtime import StoreRuntime


FORGET_AT = 64
"""How many stores a server keeps in mind before it looks for those that were removed."""
CATCH_UP_S = 10.0
"""How long a backup or a copy waits for the log of its store: enough for an election."""
_OF_CLUSTER = (a.DescribeCluster, a.DrainNode, a.UpgradeCluster, a.VerifyCopy)
_OF_RECOVERY = a.DescribeLogs, a.ListLogServers, a.PlanRecovery, a.RecoverLogs, a.SetCopyAside


class Service:
    """One database that is offered."""

    def __init__(self, database: EmbeddedDatabase) -> None:
        self.database = database
        self.pool = Workers(THREADS)
        self.shares = Shares(self.pool)
        self.quick_queries = QuickQueries()
        self.refusals = Refusals(database.node)
        self.paths = Paths(database.node)
        self._stores: dict[str, EmbeddedStore] = {}
        self._forget_at = FORGET_AT
        self.meter = Meter(self._stores)
        self.requests = Requests()
        self.recorded = RecordedRequests(database)
        self.transfers = Transfers(database)
        self.overview: Overview | None = None
        self.recovery: Recovery | None = None
        """The cluster, if this is the server of one of its nodes."""
        self.forwarding: Forwarding | None = None
        """The other nodes, if this is one of a cluster."""
        self.places: Callable[[int], Sequence[tuple[str, int]]] = lambda _: ()
        """Host and port of each node that keeps the store of an incarnation, its home first."""
        self.unheard = 0
        """How many nodes of its cluster this one does not hear."""
        self.on_unheard: set[Callable[[], None]] = set()
        """What is called when that changes."""
        self.stopping = False
        """Whether no call is begun any more."""
        self.closed = False
        """Whether long work must end, too."""

    def tell_unheard(self, count: int) -> None:
        """Let the clients know how many nodes this one does not hear. Any thread may call this."""
        self.meter.unheard = count
        if count != self.unheard:
            self.unheard = count
            for tell in list(self.on_unheard):
                tell()

    def known(self, store_id: str, incarnation: int | None) -> EmbeddedStore | None:
        """A store that a client has used and that still runs; None if it must be found first."""
        found = self._stores.get(store_id)
        if found is None or found.ended is not None or found.incarnation != incarnation:
            return None
        return found

    def find(
        self, store_id: str, timeout_s: float | None = None, *, copying: bool = True
    ) -> EmbeddedStore:
        """The running store of an id. It may block while the store is created.

        `copying`: also while it is copied from another node; else that raises StoreStarting.
        """
        found = self._stores.get(store_id)
        if found is None or found.ended is not None:
            if not copying:
                copies.check_copy(self.database.node, store_id)
            found = self._stores[store_id] = self.database.find(store_id, None, timeout_s)
            if len(self._stores) > self._forget_at:
                self._forget()
        return found

    def find_newest(self, store_id: str, timeout_s: float, *, copying: bool) -> EmbeddedStore:
        """Do the same for a new handle.

        Another node may have removed the store, and recovered or replaced it, while it ran here.
        """
        node = self.database.node
        if node.replication is not None and store_id in self._stores and store_id != SYSTEM:
            if not copying:
                copies.check_copy(node, store_id)
            node.runtime(store_id, timeout_s)
        return self.find(store_id, timeout_s, copying=copying)

    def reach(self, entry: int, timeout_s: float) -> None:
        """Let this node know what a client has seen of the catalog on another one."""
        system = self.database.node.system
        if entry > system.applier.newest:
            system.catch_up(timeout_s)

    def _forget(self) -> None:
        """Forget the stores that were removed. This examines each store once for each new one."""
        for store_id, store in list(self._stores.items()):
            if store.ended is not None:
                self._stores.pop(store_id, None)
        self._forget_at = 2 * len(self._stores) + FORGET_AT

    def store(
        self, store_id: str, incarnation: int | None, *, copying: bool = True
    ) -> EmbeddedStore:
        """The store of a call; raises StoreRemoved if another one has its id now."""
        try:
            found = self.find(store_id, copying=copying)
        except StoreNotFound as error:
            if incarnation is None:
                raise
            raise StoreRemoved(str(error)) from None
        if incarnation is not None and found.incarnation != incarnation:
            raise StoreRemoved(
                f"store {store_id!r} was removed; another one with this id exists now: get a new "
                "handle with store()"
            )
        return found

    def is_special(self, command: Command) -> bool:
        """Whether a command may need room on a full disk, which a thread makes."""
        return isinstance(command, full_disk.FREEING)

    def needs_newer_copy(self, request: a.Request[Any]) -> bool:
        """Whether a request copies or seals a store whose last events only other nodes have."""
        match request:
            case (
                files.WriteBackup(store_id=store_id)
                | a.CopyStore(source=store_id)
                | a.RemoveStore(store_id=store_id)
            ):
                found = self.database.node.running(store_id)
                return found is not None and found.halted
            case _:
                return False

    def catch_up_for(self, request: a.Request[Any], *, is_last: bool) -> None:
        """Let a backup or a copy have the events that were acknowledged on other nodes.

        Raises StoreStarting if that fails, so that another node is asked. But when a store has no
        majority, or no other node could help (`is_last`), a backup is needed most: then it has
        what this node has.
        """
        match request:
            case files.WriteBackup(store_id=store_id) | a.CopyStore(source=store_id):
                runtime = self._shared(store_id)
            case _:
                return
        if runtime is None or runtime.halted:  # see `needs_newer_copy`
            return
        try:
            runtime.catch_up(CATCH_UP_S)
        except PyesdbError as error:
            if isinstance(request, a.CopyStore) or not (is_last or self._is_stale(runtime)):
                raise StoreStarting(
                    f"the last events of store {store_id!r} may be missing: try again ({error})",
                    begun=False,
                ) from None
            logger.warning("the backup of store %s may lack the last events: %s", store_id, error)

    def _shared(self, store_id: str) -> StoreRuntime | None:
        """This node's copy of a store of a cluster; None if it has none."""
        node = self.database.node
        if node.replication is None or store_id == SYSTEM:
            return None
        try:
            return node.runtime(store_id)
        except PyesdbError:  # the request meets it, too
            return None

    def _is_stale(self, runtime: StoreRuntime) -> bool:
        return self.database.administer(a.DescribeStore(runtime.store_id)).stale_since is not None

    def administer(self, request: a.Request[Any], told: OnProgress | None) -> Any:
        """The answer to a request about stores, or about this server."""
        if isinstance(request, a.ListClients):
            return self.meter.clients()
        if isinstance(request, a.DescribeServer):
            return replace(self.database.administer(request), certificate=self.meter.certificate())
        if self.overview is not None and isinstance(request, _OF_CLUSTER):
            return self.overview.answer(request, told)
        if self.recovery is not None and isinstance(request, _OF_RECOVERY):
            return self.recovery.answer(request)
        return self.database.administer(request, told)

    def figures(self, visible: Callable[[str], bool]) -> list[StoreFigures]:
        """The figures of the stores that `visible` accepts, also of those that other nodes have."""
        own = self.database.figures(visible)
        return own if self.overview is None else self.overview.figures(own, visible)

    def guard(self, identity: Identity, needs: list[Need], loop: asyncio.AbstractEventLoop) -> None:
        """Raise AccessDenied, and record it, unless a client has all of these rights."""
        try:
            identity.check(needs)
        except AccessDenied:
            for right, store_id in needs:
                if not identity.may(right, store_id):
                    reason = f"{right} {store_id[:64]}"
                    self.refusals.add(loop, identity.name, identity.host, reason)
            raise

    def close(self) -> None:
        """End the threads, after their queries, and delete what was transferred."""
        self.closed = True
        self.pool.close()
        self.refusals.close()
        self.transfers.close()
