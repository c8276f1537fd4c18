"""Adds and removes nodes: records an operator's request, and takes each further step by itself.

Every step is one change of the catalog's list (`membership.changes`), and depends only on the
cluster's current state. So any node continues a change after a crash, without the operator.

Invariant: a node leaves the list only while it is drained, no log and no store needs it, and most
of each store's other nodes have a current replica.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any

from msgspec.structs import replace

from pyesdb.cluster.admin.drain import check_enough_nodes
from pyesdb.cluster.admin.growth import Growth
from pyesdb.cluster.admin.member_status import Surroundings, with_members
from pyesdb.cluster.admin.status import ClusterAdmin
from pyesdb.cluster.logs.confirmation import is_majority
from pyesdb.cluster.members import Member, check_node_name, parse_nodes
from pyesdb.cluster.membership import changes
from pyesdb.cluster.membership.watch import Membership
from pyesdb.cluster.nats.configuration import node_of
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.cluster.placement import Placement
from pyesdb.engine.node.catalog.nodes import NodeRecord
from pyesdb.engine.node.lifecycle.handlers import Handler
from pyesdb.engine.node.lifecycle.nodes import record_members, set_drained
from pyesdb.engine.node.node import Node
from pyesdb.model.administration import AddNodes, DescribeMembers, RemoveNodes
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import (
    ConflictError,
    PyesdbError,
    RequestError,
    Unavailable,
    WrongExpectedVersion,
)
from pyesdb.model.members import MEMBERS_SINCE, MemberList
from pyesdb.model.results import ClusterState, ReplicatedStore
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import logger

EVERY_S = 1.0
_TIMEOUT_S = 15.0
_CHECK_FACTOR = 3
"""After a check of a removal, pause for its duration times this factor: it lists all replicas."""


class MemberAdmin:
    """Answers requests about the members, and advances a change of members."""

    def __init__(
        self,
        membership: Membership,
        server: LogServer,
        placement: Placement,
        node: Node,
        overview: ClusterAdmin,
        growth: Growth,
    ) -> None:
        self._membership, self._server, self._placement = membership, server, placement
        self._cluster, self._node = server.cluster, node
        self._overview, self._growth = overview, growth
        self._changing = threading.Lock()
        """Keeps changes apart from `growth`, which changes the list without the catalog."""
        self._has_recorded_address = False
        self._check_at = 0.0
        self._logged: set[str] = set()
        overview.add_members = self._add_to_status

    def handlers(self) -> tuple[Handler[Any], ...]:
        """Return the handlers for requests about the members."""
        return (
            Handler(DescribeMembers, lambda _, request: self.describe(request.node)),
            Handler(AddNodes, lambda _, request: self.add(parse_nodes(request.nodes))),
            Handler(RemoveNodes, lambda _, request: self.remove(request.names)),
        )

    # -- requests

    def describe(self, sender: str = "") -> MemberList:
        """Return the newest list that this node knows."""
        self._growth.note_request(sender)
        if members := self._membership.saved.members:
            return members
        cluster = self._cluster
        return replace(changes.first_list(cluster.name, "", cluster.members), number=0)

    def _add_to_status(self, state: ClusterState) -> ClusterState:
        group = self._server.group
        seen = Surroundings(
            set(map(node_of, group.connected_names())),
            group.size(),
            group.count_former_servers(),
            self._growth.running_nodes(),
            self._growth.obstacle,
            to_datetime(now_us()),
        )
        with self._membership.viewed() as view:
            return with_members(state, view, seen)

    def add(self, nodes: Sequence[Member]) -> MemberList:
        """Record nodes as joining. Raises RequestError, ConflictError and Unavailable."""
        self._require_list()
        return self._change(lambda members: changes.with_joining(members, nodes))

    def remove(self, names: Collection[str]) -> MemberList:
        """Drain nodes and record them as leaving. Raises the same errors as `add`."""
        if not names:
            raise RequestError("No node is named. Name the nodes to remove.")
        self._node.system.catch_up(_TIMEOUT_S)
        strangers = sorted(set(names) - self.describe().names())
        for name in strangers:
            self._check_stranger(name)
        if len(strangers) < len(set(names)):
            self._require_list()
            self._check_removal(names)
            self._change(lambda members: changes.with_leaving(members, names))
        for name in strangers:  # the server of a drained node is removed
            set_drained(self._node, name, drained=True)
        return self.describe()

    def _check_stranger(self, name: str) -> None:
        """Raise an error unless an unlisted node was removed, or has run here and is stopped."""
        record = self._node.catalog.nodes().get(check_node_name(name))
        if record is not None and record.drained:
            return
        if name in map(node_of, self._server.group.connected_names()):
            raise ConflictError(
                f"Node {name} is not a member, but it is running. Nothing was changed. Stop the "
                "node and its nats-server, and try again."
            )
        if not self._server.group.count_former_servers():
            choices = ", ".join(sorted(self.describe().names()))
            raise RequestError(f"{name!r:.80} is not one of the nodes of this cluster: {choices}")

    def _check_removal(self, names: Collection[str]) -> None:
        members = self.describe()
        changes.with_leaving(members, names)
        if not (active := members.names("active").intersection(names)):
            return
        check_enough_nodes(self._node, self._cluster, self._placement, active)
        state = self._overview.describe_replicas("*")
        running = {node.name for node in state.nodes if node.silent_since is None}
        changes.check_majority(members, active, running)
        check_replicas_remain(state.stores, active - running)

    def _require_list(self) -> None:
        """Record the first list if necessary. Raises ConflictError or Unavailable if that fails."""
        self._node.system.catch_up(_TIMEOUT_S)
        if self._node.machine() < MEMBERS_SINCE:
            raise ConflictError(
                f"A cluster adds and removes nodes from machine version {MEMBERS_SINCE} on. "
                "Nothing was changed. Run `pyesdb cluster upgrade` first."
            )
        self.record_first_list()
        if self._membership.saved.members is None:
            reason = next(iter(self._membership.differences()), "some nodes are not running")
            raise Unavailable(
                "The catalog records the members once all nodes run with the same --nodes, but "
                f"{reason}. Nothing was changed."
            )

    # -- steps

    def running(self) -> AbstractContextManager[None]:
        """Call `advance` periodically, for the duration of a block."""
        return self._node.periodic_tasks.running(
            "members", self.advance, EVERY_S, level=logging.WARNING
        )

    def advance(self) -> None:
        """Take the next step of a change, if it is this node's turn."""
        with self._changing:
            self._growth.advance()
        self._log_guest()
        self.record_first_list()
        if (members := self._membership.saved.members) is None:
            return
        recorded = self._node.catalog.members().members
        if recorded is None or recorded.number < members.number:  # new logs began at an older list
            self._change(lambda members: members)
        with self._membership.viewed() as view:
            own, may_become_active, wish = view.own, view.may_become_active(), view.agreed_wish()
            is_first = min(view.running() & members.names("active"), default="") == own.name
            wanted = [member for member in view.saved.option if member.name in wish.add]
            if view.is_removed:
                return
        if may_become_active:
            self._change(lambda members: changes.with_active(members, [own.name], "joining"))
        elif not self._has_recorded_address and own.name in members.names("active"):
            if changes.with_address(members, own) != members:
                self._change(lambda members: changes.with_address(members, own))
            self._has_recorded_address = True  # once, or a clone and its original would alternate
        if members.names("leaving"):
            if is_first:
                self._advance_removal(members)
        elif not members.names("joining"):
            self._follow_wish(wanted[: changes.joining_max(members)], wish.remove)

    def record_first_list(self) -> None:
        """Record the members in a catalog that has no list yet, if all nodes agree on them."""
        if self._membership.saved.members or self._node.machine() < MEMBERS_SINCE:
            return
        with self._membership.viewed() as view:
            members = view.first_list(self._cluster.name)
        record = self._node.catalog.members()
        if members is not None and self._membership.saved.members is None:
            with suppress(WrongExpectedVersion):
                record_members(self._node, record, members, {}, {})
            self._membership.learn(self._node.catalog.members().members)

    def _follow_wish(self, add: Sequence[Member], remove: Collection[str]) -> None:
        try:
            if add:
                self.add(add)
            elif remove:
                self.remove(remove)
        except (RequestError, ConflictError) as error:
            self._log_once(f"All nodes have a new --nodes, but the members do not change: {error}")

    def _advance_removal(self, members: MemberList) -> None:
        drains = self._node.catalog.nodes()
        leaving = members.names("leaving")
        if undone := [name for name in leaving if not (name in drains and drains[name].drained)]:
            self._change(lambda members: changes.with_active(members, undone, "leaving"), drains)
        elif node_of(self._server.group.leader()) in leaving:  # avoids an election when it stops
            self._server.group.step_down(self._server.server_name)
        elif (began := time.monotonic()) >= self._check_at:
            state = self._overview.describe_replicas("*")
            self._check_at = time.monotonic() + _CHECK_FACTOR * (time.monotonic() - began)
            if may_leave(state, leaving):
                self._change(lambda members: changes.without_leaving(members, leaving), drains)

    def _change(
        self,
        change: Callable[[MemberList], MemberList],
        drains: Mapping[str, NodeRecord] | None = None,
    ) -> MemberList:
        """Record the result of `change`, which is called again after a concurrent change.

        If the change depends on `drains`, it is dropped when a drain has changed meanwhile.
        """
        catalog = self._node.catalog
        with self._changing:
            self._node.system.catch_up(_TIMEOUT_S)
            while True:
                record, current = catalog.members(), catalog.nodes()
                self._membership.learn(record.members)
                before = self.describe()
                after = change(before) if drains in (None, current) else before
                if after == record.members:
                    return after
                with suppress(WrongExpectedVersion):
                    record_members(self._node, record, after, _drains_for(before, after), current)
                    self._membership.learn(after)
                    logger.info("The members of the cluster are now %s.", _describe(after))
                    return after

    def _log_guest(self) -> None:
        with self._membership.viewed() as view:
            members = view.saved.members
            is_unknown = view.is_guest and not (members and members.find(view.node))
        if is_unknown:
            self._log_once(
                "The other nodes do not list this node, so it gets no stores, and forwards all "
                "calls. `pyesdb cluster status` says how to add it."
            )

    def _log_once(self, message: str) -> None:
        if message not in self._logged:
            self._logged.add(message)
            logger.warning("%s", message)

    def try_record_first_list(self) -> None:
        """Like `record_first_list`, for a starting node. `advance` repeats a failed attempt."""
        try:
            self.record_first_list()
        except PyesdbError as error:
            logger.info("The members of the cluster will be recorded later: %s", error)


def check_replicas_remain(stores: Sequence[ReplicatedStore], down: Collection[str]) -> None:
    """Raise ConflictError if a store's only current replicas may be on the nodes in `down`."""
    for store in stores:
        needed = sorted(set(store.hosts).intersection(down))
        if needed and all(copy.problem for copy in store.copies):
            raise ConflictError(
                f"No running node has a current copy of store {store.store_id!r}, and node "
                f"{needed[0]} may have one. Nothing was changed. Start that node. If it is lost, "
                f"run `pyesdb cluster drain {needed[0]}`, and follow `pyesdb cluster status`."
            )


def may_leave(state: ClusterState, leaving: Collection[str]) -> bool:
    """Whether the nodes hold nothing any more, and each store is safe without them."""
    if state.problem or any(node.left != 0 for node in state.nodes if node.name in leaving):
        return False
    return all(
        is_majority(
            [copy.node for copy in store.copies if not copy.problem],
            [host for host in store.hosts if host not in leaving],
        )
        for store in state.stores
    )


def _drains_for(before: MemberList, after: MemberList) -> dict[str, bool]:
    """Return whether each node that a change affects is drained afterwards."""
    departing = (after.names("leaving") - before.names("leaving")) | (
        before.names() - after.names()
    )
    return dict.fromkeys(after.names() - before.names(), False) | dict.fromkeys(departing, True)


def _describe(members: MemberList) -> str:
    states = {
        node.name: "" if node.state == "active" else f" ({node.state})" for node in members.nodes
    }
    return ", ".join([name + state for name, state in states.items()])
