"""Grows a single-node cluster, whose nats-server cannot replicate its existing logs.

The node waits until the joining nodes run. It then stops its nats-server, syncs its replicas, and
begins a new generation of logs with all nodes (`lost_logs`). Appends wait meanwhile. A single node
is its own majority, so it changes the list in its saved file, and the catalog records it later.

Invariant: the old logs are deleted only after every replica has caught up with its log, and has
synced all applied entries.
"""

import time
from dataclasses import replace as copy_with

from msgspec.structs import replace

from pyesdb.cluster.admin.lost_logs import FORMING_S, LostLogRecovery
from pyesdb.cluster.admin.status import ClusterAdmin
from pyesdb.cluster.certificates import check_tls
from pyesdb.cluster.membership import changes
from pyesdb.cluster.membership.watch import Membership
from pyesdb.cluster.nats.ports import wait_for_log_port
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.cluster.upkeep.checks import is_log_port_open
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.replicas.files import list_replicas
from pyesdb.model.calls.administration import ListCopies
from pyesdb.model.errors import PyesdbError, Unavailable
from pyesdb.model.members import MemberList
from pyesdb.runtime.telemetry.log import cluster_logger as logger

RUNNING_S = 15.0
"""A joining node counts as running for this long after it has asked for the list."""


class Growth:
    """Turns a single node with joining nodes into a replicated cluster."""

    def __init__(
        self,
        membership: Membership,
        server: LogServer,
        node: Node,
        overview: ClusterAdmin,
        recovery: LostLogRecovery,
    ) -> None:
        self._membership, self._server, self._node = membership, server, node
        self._overview, self._recovery = overview, recovery
        self._asked_at: dict[str, float] = {}
        self.obstacle = ""
        """The reason that prevents growth although the joining nodes run, or ""."""

    def record_request(self, sender: str) -> None:
        """Record a request for the list. It proves that the sender can connect and log in."""
        members = self._membership.saved.members
        if members and members.find(sender):
            self._asked_at[sender] = time.monotonic()

    def list_running(self) -> set[str]:
        """Return the listed nodes that have asked for the list recently."""
        since = time.monotonic() - RUNNING_S
        return {name for name, at in self._asked_at.copy().items() if at > since}

    def advance(self) -> None:
        """Begin or finish the growth, if it is due. Raises PyesdbError."""
        members = self._membership.saved.members
        joining = members.names("joining") if members else frozenset[str]()
        is_due = joining and joining <= self.list_running() and not self._server.cluster.others
        if members and is_due and self._is_ready(members):
            new_members = changes.mark_active(members, joining, "joining")
            generation = self._server.data.generation + 1
            self._server.begin_generation(generation, lambda: self._commit(new_members, generation))
        if self._membership.saved.new_generation:
            self._server.wait_until_formed(FORMING_S)
            if self._recovery.plan().all_anew:  # only an operator may discard the new logs
                raise Unavailable("The new log servers have no majority at the moment.")
            self._recovery.recover()
            with self._membership.lock_view() as view:
                view.saved = replace(view.saved, new_generation=0)
            logger.info("The cluster has grown to %d nodes.", len(self._server.cluster.members))

    def _is_ready(self, members: MemberList) -> bool:
        before = self.obstacle
        try:
            self._check_ready(members)
            self.obstacle = ""
        except PyesdbError as error:
            self.obstacle = str(error)
            if self.obstacle != before:
                logger.warning("The cluster cannot grow yet: %s", error)
        return not self.obstacle

    def _check_ready(self, members: MemberList) -> None:
        """Raise an error if the new logs could not start, or if a replica needs the old logs."""
        nodes = tuple(map(changes.to_member, members.nodes))
        cluster = copy_with(self._server.cluster, members=nodes)
        for member in cluster.others:
            if not is_log_port_open(member):
                raise Unavailable(
                    f"Port {member.log_port} of node {member.name} cannot be reached."
                )
        wait_for_log_port(cluster)
        if cluster.tls is not None:
            check_tls(cluster.tls, cluster.own.host)
        state = self._overview.describe_replicas("*")
        if state.problem:
            raise Unavailable("The logs do not answer.")
        for store in state.stores:
            if store.problem or any(replica.problem for replica in store.copies):
                raise Unavailable(f"Store {store.store_id} has a problem.")

    def _commit(self, new_members: MemberList, generation: int) -> None:
        """Sync all replicas, and save the new list. The nats-server must be stopped."""
        request, before = ListCopies(durable=True, removed=True), None
        # entries that arrived before the stop may still be applied
        while (replicas := list_replicas(self._node, request)) != before:
            before = replicas
        # `problem` may only mean that the log is down. After a failed read or sync, `chain` is
        # empty.
        if failed := [replica for replica in replicas if not replica.chain]:
            raise Unavailable(
                f"The cluster cannot grow yet, because of store {failed[0].store_id}: "
                f"{failed[0].problem}"
            )
        self._membership.grow(new_members, generation)
