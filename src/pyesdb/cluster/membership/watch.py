"""Keeps a node's member list up to date, and applies it to the rest of the node.

A list arrives from the catalog, in another node's announcement, or as a member's answer while the
log servers are not connected. It takes effect in memory at once. A thread then saves it, rewrites
the routes of the nats-server, and stops a node that was removed.
"""

import asyncio
import logging
import os
import threading
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
from nats.aio.msg import Msg

from pyesdb.cluster.members import Cluster, Member
from pyesdb.cluster.membership.saved import SavedMembers, read_saved, write_saved
from pyesdb.cluster.membership.view import Announcement, MemberView, merge_at_start
from pyesdb.cluster.nats.configuration import to_node_name
from pyesdb.cluster.nats.connection import API_S, NatsConnection
from pyesdb.cluster.nats.supervisor import LogServer, stop_orphaned_server
from pyesdb.cluster.peers import Peers, gather_answers
from pyesdb.cluster.placement import Placement
from pyesdb.engine.node import directory
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.replicas.reconciler import Reconciler
from pyesdb.model.calls.administration import DescribeMembers
from pyesdb.model.errors import InvalidConfig, Unavailable
from pyesdb.model.members import MemberList
from pyesdb.platform.signals import terminate
from pyesdb.runtime.concurrency.periodic import run_periodic
from pyesdb.runtime.telemetry.log import cluster_logger as logger

_SUBJECT = "pyesdb.members"
BEAT_S = 1.0
EVERY_S = 0.25
_ASK_S = 3.0


class Membership:
    """A node's `MemberView`, connected to its directory `base`, its peers and its log server.

    `cluster.members` must be the node's `--nodes`. From then on, it is the list in effect.
    """

    def __init__(
        self, cluster: Cluster, base: Path, placement: Placement, peers: Peers, server: LogServer
    ) -> None:
        self._cluster, self._base = cluster, base
        self._placement, self._peers, self._server = placement, peers, server
        marker = directory.read_marker(base)
        database = marker.database if marker and marker.format == directory.CLUSTERED else ""
        self._on_disk = read_saved(base)
        saved = merge_at_start(self._on_disk, cluster.members, is_new=not database)
        self._view = MemberView(cluster.node, saved)
        if database:
            self._view.set_database(database)
        self._lock = threading.Lock()
        self._save_lock = threading.Lock()
        self._routes: tuple[tuple[Member, ...], bool] | None = None
        """The members, and whether this node was a guest, when the log server was configured."""
        self._applied_placement: tuple[tuple[str, ...], frozenset[str]] | None = None
        self._reconciler: Reconciler | None = None
        self._is_stopping = False
        self._has_compared_option = False
        with self.lock_view():
            pass
        placement.on_members = self.learn

    @contextmanager
    def lock_view(self) -> Generator[MemberView]:
        """Lock the view, and apply its changes afterwards. The `with` body must not block."""
        with self._lock:
            view, cluster = self._view, self._cluster
            yield view
            cluster.members = view.resolve_members()
            names = [member.name for member in cluster.members]
            self._placement.set_nodes(names, cluster.replicas, view.list_guests())

    @property
    def saved(self) -> SavedMembers:
        """The state that this node saves for its next start."""
        return self._view.saved

    def learn(self, members: MemberList | None) -> None:
        """Adopt a recorded list, if it is newer."""
        known = self.saved.members
        if members is not None and (known is None or members.number > known.number):
            with self.lock_view() as view:
                view.learn(members)

    def is_decided(self) -> bool:
        """True if this node knows if it is a guest, and has configured its log server for that."""
        with self.lock_view() as view:
            return view.is_decided and self._routes == (view.resolve_members(), view.is_guest)

    def is_cluster_formed(self) -> bool:
        """True if a running node has a catalog, so that this node joins an existing cluster."""
        with self.lock_view() as view:
            return any(other.has_catalog for other in view.list_announcements())

    def list_differences(self) -> list[str]:
        """See `MemberView.list_differences`."""
        connected = set(map(to_node_name, self._server.group.list_connected()))
        with self.lock_view() as view:
            return view.list_differences(connected)

    def check_agreement(self) -> None:
        """Raise Unavailable if a non-member may still hold data of the cluster."""
        if differences := self.list_differences():
            raise Unavailable(f"The members are not settled: {differences[0]}")
        if self._cluster.others and not self._server.group.leader():
            raise Unavailable("The log servers have no leader, so their members are not known.")
        if self._server.group.count_former_servers():
            raise Unavailable("The log servers still count a server that is not a member's.")

    # -- before the log server starts

    def prepare_start(self) -> None:
        """Ask the members for the newest list. Raises InvalidConfig if this node was removed."""
        self.ask_members()
        if self._must_stop():
            self.save()
            stop_orphaned_server(self._server.folder)
            self._check_may_run()
        with self.lock_view() as view:
            self._server.data.is_guest = view.is_guest
        self._server.begin_generation(self.saved.new_generation)
        self._server.knowledge.lists_agree = lambda: not self.list_differences()
        self._server.knowledge.list_current_servers = self._list_current_servers

    def _list_current_servers(self) -> frozenset[str] | None:
        with self.lock_view() as view:
            return view.list_current_servers()

    def ask_members(self) -> None:
        """Exchange lists with the members whose announcements do not arrive.

        A single node has no routes, so this is how it finds joining nodes, or its former cluster.
        """
        with self.lock_view() as view:
            request, running = DescribeMembers(view.node, view.saved.members), view.running()
        silent = [member for member in self._cluster.others if member.name not in running]
        for members in gather_answers(self._peers, silent, request, _ASK_S).values():
            self.learn(members)

    def on_request(self, members: MemberList | None) -> None:
        """Adopt the list that another node has sent with its request."""
        self.learn(members)
        with self.lock_view() as view:
            is_member = members is not None and view.node in members.names("active", "leaving")
            is_foreign = members is not None and members.database != view.database
            if is_member and is_foreign and not self._cluster.others:
                view.saved = msgspec.structs.replace(view.saved, is_foreign=True)

    # -- while the node runs

    def follow_catalog(self, node: Node) -> None:
        """Start reading the list from the node's catalog, and move replicas after each change."""
        with self.lock_view() as view:
            view.set_database(node.database)
        self.learn(node.catalog.members().members)
        self._reconciler, self._applied_placement = node.reconciler, None

    @contextmanager
    def running(self, connection: NatsConnection) -> Generator[None]:
        """Exchange announcements and apply changes, for the duration of a block.

        If the node is removed meanwhile, the process gets SIGTERM, and the block raises an error.
        """

        async def announce() -> None:
            with self.lock_view() as view:
                if view.is_removed:
                    return
                body = msgspec.json.encode(view.build_announcement(self._server.server_name))
            with suppress(Unavailable):
                await connection.publish(_SUBJECT, body, BEAT_S / 10)

        async def on_announcement(message: Msg) -> None:
            announcement = msgspec.json.decode(message.data, type=Announcement)
            with self.lock_view() as view:
                is_new = view.on_announcement(announcement)
            if is_new:
                await announce()

        async def beat() -> None:
            while True:
                await announce()
                await asyncio.sleep(BEAT_S)
                with self.lock_view() as view:
                    view.beat()

        connection.call(connection.subscribe(_SUBJECT, on_announcement), API_S)
        connection.start(beat())
        try:
            self.apply()
            with run_periodic(self.apply, "pyesdb-members", EVERY_S, level=logging.WARNING):
                yield
        finally:
            if self._is_stopping:
                self._check_may_run()

    def apply(self) -> None:
        """Bring the log server, the connections, the replicas and the saved list up to date."""
        with self.lock_view() as view:
            routes = view.resolve_members(), view.is_guest
            placement = self._placement.nodes, view.list_guests()
        must_stop = self._must_stop()
        if routes != self._routes and not must_stop:
            self._server.reconfigure(is_guest=routes[1])
            self._routes = routes
            self._peers.close_unlisted()
        if placement != self._applied_placement:
            if self._reconciler is not None:
                self._reconciler.recheck_all()
            self._applied_placement = placement
        self.save()
        if not must_stop:
            self._warn_of_ignored_option()
        elif not self._is_stopping:
            self._is_stopping = True
            logger.warning("This directory is not a member of the cluster, so the node stops.")
            terminate(os.getpid())

    def _warn_of_ignored_option(self) -> None:
        """Compare `--nodes` with the first list that this process knows.

        A later change of members causes no warning, because a command has requested it.
        """
        if self._has_compared_option or self.saved.members is None:
            return
        self._has_compared_option = True
        with self.lock_view() as view:
            warning = view.describe_ignored_option()
        if warning:
            logger.warning("%s", warning)

    def grow(self, members: MemberList, generation: int) -> None:
        """Durably adopt the list with which a single node begins a generation of logs."""
        with self._save_lock:
            saved = msgspec.structs.replace(self.saved, members=members, new_generation=generation)
            write_saved(self._base, saved)
            self._on_disk = saved
            with self.lock_view() as view:
                view.learn(members)
                view.saved = msgspec.structs.replace(view.saved, new_generation=generation)

    def save(self) -> None:
        """Write members.json if it is outdated."""
        with self._save_lock:
            if (saved := self.saved) != self._on_disk:
                write_saved(self._base, saved)
                self._on_disk = saved

    def _must_stop(self) -> bool:
        return self._view.is_removed or self.saved.is_foreign

    def _check_may_run(self) -> None:
        """Raise InvalidConfig if this directory must not be used any more."""
        node, name = self._cluster.node, self._cluster.name
        if self.saved.is_foreign:
            raise InvalidConfig(
                f"Node {node} has started alone with a new database, but other nodes run the "
                f"cluster {name}. Save its events: `pyesdb store backup --all --dir BACKUPS --data "
                f"{self._base}`. Then start it with an empty directory, and all members in "
                "--nodes."
            )
        if self._view.is_removed:
            raise InvalidConfig(
                f"Node {node} was removed from the cluster {name}, so it no longer runs. Disable "
                f"its service, and delete {self._base}, which no erasure reaches. To use this "
                "machine again, run `pyesdb cluster add`, and start the node with an empty "
                "directory."
            )
