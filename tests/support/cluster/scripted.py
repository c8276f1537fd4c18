"""A cluster without nodes, whose members change as a test says."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from datetime import UTC, datetime
from typing import Any

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb.cli.commands import cluster_members
from pyesdb.cluster.admin.status import Observations, add_member_status
from pyesdb.cluster.members import parse_members, parse_nodes
from pyesdb.cluster.membership import changes
from pyesdb.cluster.membership.saved import SavedMembers
from pyesdb.cluster.membership.view import MemberView
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.node.lifecycle.handlers import Handler
from pyesdb.model.calls.administration import (
    AddNodes,
    DescribeCluster,
    DescribeMembers,
    DrainNode,
    RemoveNodes,
)
from pyesdb.model.calls.monitoring import StoreSample
from pyesdb.model.members import MemberList
from pyesdb.model.results import ClusterState, NodeCopy, NodeState, ReplicatedStore, ServerState
from pyesdb.operations import cluster as operations

THREE = "a=a.example.com:2115:2116,b=b.example.com:2115:2116,c=[2001:db8::3]:2115:2116"
NOW = datetime(2026, 1, 1, tzinfo=UTC)


class ScriptEnded(BaseException):
    """The command still waits, although nothing changes any more."""


class ScriptedCluster:
    """Answers as node a would. Each time the command pauses, the next of `steps` runs."""

    def __init__(self) -> None:
        self.list = changes.first_list("shop", "database", parse_members(THREE))
        self.steps: list[Callable[[], object]] = []
        self.left: dict[str, int] = {}
        self.down: set[str] = set()
        self.guests: set[str] = set()
        self.former_servers, self.problem, self.copy_problem = 0, "", ""
        self.settings_problem = ""
        self.settings: dict[str, str] = {}
        self.errors: dict[str, pyesdb.PyesdbError] = {}
        """The error that each address answers with."""
        self.opened: list[str] = []

    def replace_connection(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Let the commands of this process use this cluster, whatever their address."""
        for name in ("members", "add_nodes", "remove_nodes", "describe", "policy"):
            monkeypatch.setattr(operations, name, getattr(self, name))
        monkeypatch.setattr(pyesdb, "open", self.open)
        monkeypatch.setattr(cluster_members, "sleep", self.pause)

    def open(self, url: str, **_: object) -> AbstractContextManager[str]:
        self.opened.append(url)
        return nullcontext(url)

    def members(self, url: str) -> MemberList:
        if url in self.errors:
            raise self.errors[url]
        return self.list

    def policy(self, _: str) -> dict[str, str]:
        return self.settings

    def add_nodes(self, _: str, nodes: str) -> MemberList:
        self.list = changes.with_joining(self.list, parse_nodes(nodes))
        return self.list

    def remove_nodes(self, _: str, *names: str) -> MemberList:
        self.list = changes.mark_leaving(self.list, names)
        return self.list

    def describe(self, _: str, __: str = "*", ___: float | None = None) -> ClusterState:
        names = sorted(self.list.names("active", "leaving"))
        nodes = [
            NodeState(
                name, name, NOW if name in self.down else None, "", 0, "", self.left.get(name)
            )
            for name in names
        ]
        copy = NodeCopy(names[-1], 1, 0, None, self.copy_problem)
        store = ReplicatedStore("orders", 1, "a", 1, 1, 0, (copy,), "", tuple(names[-3:]))
        view = MemberView("a", SavedMembers(parse_members(THREE), members=self.list, added=0))
        connected = {*names, *self.guests} - {"a", *self.down}
        size = len(names) + len(self.guests) + self.former_servers
        seen = Observations(connected, size, self.former_servers, (), "", NOW)
        state = ClusterState("shop", tuple(nodes), (store,), self.problem, machine=MACHINE_VERSION)
        state = replace(state, settings_problem=self.settings_problem)
        return add_member_status(state, view, seen)

    def handlers(self) -> tuple[Handler[Any], ...]:
        """Let a server answer with this cluster, as its `overview`."""
        return (
            Handler(DescribeCluster, lambda _, __: self.describe("")),
            Handler(DescribeMembers, lambda _, __: self.list),
            Handler(AddNodes, lambda _, request: self.add_nodes("", request.nodes)),
            Handler(RemoveNodes, lambda _, request: self.remove_nodes("", *request.names)),
            Handler(DrainNode, lambda _, request: self.undo_removal(request.node)),
        )

    def add_node_state(self, state: ServerState, _request: object) -> ServerState:
        return state

    def collect_samples(self, _: float) -> list[StoreSample]:
        return []

    def undo_removal(self, name: str) -> None:
        self.list = changes.mark_active(self.list, [name], "leaving")

    def pause(self, _: float) -> None:
        if not self.steps:
            raise ScriptEnded
        self.steps.pop(0)()

    def activate(self) -> None:
        self.list = changes.mark_active(self.list, self.list.names(), "joining")

    def drop(self) -> None:
        self.list = changes.drop_leaving(self.list, self.list.names())

    def grow(self, nodes: str) -> None:
        self.add_nodes("", nodes)
        self.activate()
