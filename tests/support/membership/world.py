"""The machines of a simulated cluster, their network and their clock. A tick is one second.

Invariants, checked after every tick or at the step that could break them:
- A node that was never a member has no store replica and no log.
- No server that holds a log of a running member is removed.
- Some member has a replica of each store.
- A node that is removed leaves a majority of the servers running.
- Nodes never join and leave at the same time.
- A node is added or removed only by a command of the operator.
- A removed directory never becomes a member again, and no other directory is refused.
- No erasure is confirmed while a node that is not a member, and was not removed, has a replica.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, nullcontext, suppress
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb.cluster import peers
from pyesdb.cluster.admin import growth, member_changes
from pyesdb.cluster.membership import saved, watch
from pyesdb.cluster.nats import group
from pyesdb.cluster.upkeep import moving_logs
from pyesdb.engine.node.catalog import catalog
from pyesdb.engine.node.catalog.nodes import MembersRecord
from pyesdb.engine.node.lifecycle import nodes as recording
from pyesdb.model.errors import InvalidConfig, PyesdbError, Unavailable
from pyesdb.model.members import MemberList
from tests.support.membership.catalog import STORES, CatalogReplica, CatalogState
from tests.support.membership.nodes import (
    Directory,
    Process,
    address_of,
    finish,
    next_tick,
)
from tests.support.membership.servers import Server, Servers

TICKS_MAX = 120


class World:
    """A cluster of the nodes in `names`, one letter each."""

    def __init__(
        self,
        folder: Path,
        patch: pytest.MonkeyPatch,
        names: str = "abc",
        *,
        seed: int = 0,
        has_list: bool = True,
    ) -> None:
        self._folder, self.random = folder, Random(seed)
        self.has_list = has_list
        """While this is False, the catalog fails to record its first list of members."""
        self.cut_off: set[str] = set()
        """These nodes reach only each other."""
        self.lagging: set[str] = set()
        """These nodes apply entries late, and those of the catalog only when they ask for them."""
        self.loss = 0.0
        """The share of announcements that are lost; as many are delayed."""
        self.servers = Servers(self.random, self.can_reach)
        self.servers.on_remove = self._check_server_removal
        self.catalog = [CatalogState(MembersRecord(), {})]
        self.entries = dict.fromkeys((0, *STORES), 0)
        self.settings = dict.fromkeys(names, names)
        """The `--nodes` in each machine's settings file."""
        self.homes: dict[str, Directory] = {}
        """The directory with which each machine starts its node."""
        self.directories: list[Directory] = []
        self.processes: dict[str, Process] = {}
        self.may_add: set[str] = set()
        self.may_remove: set[str] = set()
        self.during_status: Callable[[], None] | None = None
        """Runs once, while a node waits for the replicas of the others."""
        self._in_flight: list[tuple[Process, Process, bytes]] = []
        self._stepping: Process | None = None
        self._cancelled: set[Directory] = set()
        """The directories that existed when their name left the list."""
        self._install(patch)
        for name in names:
            self.start(name)
            self.homes[name].was_member = True
        self.run_until(self.is_settled)

    def _install(self, patch: pytest.MonkeyPatch) -> None:
        """Replace threads, clocks, sockets and syncs."""

        def terminate(_pid: int) -> None:
            assert self._stepping is not None
            self._stepping.is_terminated = True

        clock = SimpleNamespace(monotonic=lambda: float(self.servers.now))
        for module in member_changes, growth, moving_logs:
            patch.setattr(module, "time", clock)
        replacements: list[tuple[Any, str, Any]] = [
            (watch, "asyncio", SimpleNamespace(sleep=next_tick)),
            (watch, "run_periodic", lambda *_, **__: nullcontext()),
            (watch, "terminate", terminate),
            (watch, "stop_orphaned_server", lambda _: None),
            (saved, "write_private", Path.write_text),
            (peers, "start_thread", lambda function, *arguments: function(*arguments)),
            (group, "remove_server", lambda settings, peer: settings.servers.remove(peer)),
            (group, "step_down", lambda settings, name: settings.servers.step_down(name)),
            (growth, "is_log_port_open", lambda member: member.name in self.processes),
            (growth, "wait_for_log_port", lambda _: None),
            (growth, "list_replicas", lambda node, request: node.copies(request)),
            (recording, "append_together", CatalogReplica.append),
            (catalog, "append_to_catalog", CatalogReplica.append_one),
        ]
        for module, name, replacement in replacements:
            patch.setattr(module, name, replacement)

    # -- machines

    def __getitem__(self, name: str) -> Process:
        return self.processes[name]

    def empty_directory(self, name: str) -> Directory:
        """Give a machine an empty directory. The previous one may be put back later."""
        path = self._folder / f"{name}-{len(self.directories)}"
        path.mkdir()
        self.homes[name] = home = Directory(name, path, self.servers.make(name))
        self.directories.append(home)
        return home

    def lose_disk(self, name: str) -> None:
        self.stop(name)
        self.homes[name].replicas.clear()
        self.empty_directory(name)

    def start(self, name: str, option: Iterable[str] = "") -> bool:
        """Start or restart a node, with a new `--nodes` if one is given. False if it refuses."""
        self.stop(name)
        self.settings[name] = "".join(sorted(option or self.settings[name]))
        home = self.homes.get(name) or self.empty_directory(name)
        try:
            self.processes[name] = Process(self, home, self.settings[name])
        except InvalidConfig:
            self._check_refusal(home)
        return name in self.processes

    def stop(self, names: Iterable[str]) -> None:
        for name in names:
            if process := self.processes.pop(name, None):
                process.stop()

    def close(self) -> None:
        self.stop(list(self.processes))

    # -- the network

    def can_reach(self, one: str, other: str) -> bool:
        return (one in self.cut_off) == (other in self.cut_off)

    def answering(self, sender: Process, name: str) -> Process | None:
        """Return the node with this name, if it answers the sender's requests."""
        other = self.processes.get(name)
        return other if other and other.is_open and self.can_reach(sender.name, name) else None

    def _connected(self, process: Process) -> list[Process]:
        reached = self.servers.reached_by(process.server.own)
        return [other for other in self.processes.values() if other.server.own in reached]

    def broadcast(self, sender: Process, body: bytes) -> None:
        for other in self._connected(sender):
            if self.random.random() >= self.loss:
                self._in_flight.append((sender, other, body))

    def _deliver(self) -> None:
        """Deliver announcements. Between two nodes, they keep their order."""
        messages, self._in_flight, delayed = self._in_flight, [], []
        slow: set[tuple[Process, Process]] = set()
        for sender, receiver, body in messages:
            if (sender, receiver) in slow or self.random.random() < self.loss:
                slow.add((sender, receiver))
                delayed.append((sender, receiver, body))
            elif self.processes.get(receiver.name) is receiver and receiver.connection.receive:
                finish(receiver.connection.receive(SimpleNamespace(data=body)))
        self._in_flight[:0] = delayed

    # -- time

    def tick(self, count: int = 1) -> None:
        """Let each thread of each node take a step, in a random order."""
        for _ in range(count):
            self.servers.tick()
            steps = [(node, step) for node in self.processes.values() for step in node.steps()]
            self.random.shuffle(steps)
            for index, (node, step) in enumerate(steps):
                if index in (0, len(steps) // 2):
                    self._deliver()
                if self.processes.get(node.name) is node:
                    self._take_step(node, step)
            for store in STORES:
                if not self.entries[store] or self.random.random() < 0.3:
                    self._append(store)
            self._check_holdings()

    def _take_step(self, node: Process, step: Callable[[], object]) -> None:
        self._stepping = node
        with suppress(PyesdbError):  # a periodic task logs the error, and runs again
            step()
        if node.is_terminated and not node.is_busy:
            self._check_refusal(node.directory)
            self.stop(node.name)

    def _append(self, store: int) -> None:
        """Append to a store. The first replica that reaches the log acknowledges the entry."""
        entry = self.entries[store] + 1
        for name, node in self.processes.items():
            replicas = node.directory.replicas
            is_late = name in self.lagging and self.entries[store] == entry
            if store in replicas and not is_late and self.servers.has_log(node.server.own, store):
                replicas[store] = self.entries[store] = entry

    def meanwhile(self, node: Process) -> None:
        if (action := self.during_status) is not None:
            self.during_status, node.is_busy = None, True
            action()
            node.is_busy = False

    def run_until(self, is_done: Callable[[], object]) -> None:
        for _ in range(TICKS_MAX):
            if is_done():
                return
            self.tick()
        raise AssertionError(f"no progress: {self}")

    def settle(self) -> None:
        self.run_until(self.is_settled)

    # -- the operator's commands

    def add(self, names: Iterable[str], via: str = "a") -> None:
        self.may_add.update(names)
        self[via].admin.add([address_of(name) for name in names])

    def remove(self, names: Iterable[str], via: str = "a") -> None:
        self.may_remove.update(names)
        self[via].admin.remove(tuple(names))

    # -- the truth

    @property
    def members(self) -> MemberList | None:
        return self.catalog[-1].members.members

    def names(self, *states: Any) -> str:
        return "".join(sorted(self.members.names(*states))) if self.members else ""

    def is_settled(self) -> bool:
        """Whether exactly the members run, agree, and have their stores and servers."""
        running = "".join(sorted(self.processes))
        if self.has_list and not (running == self.names() == self.names("active")):
            return False
        servers = sorted([server.node for server in self.servers.group if server.is_running])
        if not ("".join(servers) == running and len(self.servers.group) == len(running)):
            return False
        return all(
            node.is_open
            and node.catalog.state is self.catalog[-1]
            and "".join(node.placement.nodes) == running
            and node.placement.rules.drained == self.catalog[-1].drained
            and node.directory.replicas.keys() == set(filter(node.placement.keeps, STORES))
            and all(self.entries[store] for store in STORES)
            and node.confirms_erasure()
            for node in self.processes.values()
        )

    def __str__(self) -> str:
        states = (
            [f"{node.name} {node.state}" for node in self.members.nodes] if self.members else []
        )
        lists = {name: "".join(node.placement.nodes) for name, node in self.processes.items()}
        return (
            f"members {states}, drained {sorted(self.catalog[-1].drained)}, running {lists}, "
            f"settings {self.settings}, group {self.servers.group}, logs {self.servers.logs}"
        )

    # -- invariants

    def commit(self, state: CatalogState) -> None:
        before, after = self.members, state.members.members
        if after is not None and not self.has_list:
            raise Unavailable("The list is not recorded.")
        self.catalog.append(state)
        if before is None or after is None or after == before:
            return
        assert after.number > before.number
        assert not (after.names("joining") and after.names("leaving")), "two changes at a time"
        assert len(after.names("active")) >= min(3, len(before.names("active"))), "too few nodes"
        added, dropped = after.names() - before.names(), before.names() - after.names()
        departing = dropped | after.names("leaving")
        assert added <= self.may_add, f"no command added {sorted(added)}"
        assert departing <= self.may_remove, f"nobody asked to remove {sorted(departing)}"
        self.may_remove -= added
        self.may_add -= dropped
        for name in after.names("active") & before.names("joining"):
            assert not self.homes[name].removed_at, "a removed directory became a member"
        if dropped:
            self._check_majority(dropped)
        for home in self.directories:
            if home.node in dropped and not home.removed_at:
                home.removed_at = after.number if home.was_member else 0
                self._cancelled.add(home)

    def _check_majority(self, dropped: frozenset[str]) -> None:
        leader, voters = self.servers.leader, self.servers.group
        if leader is not None and self.servers.has_leader(leader):
            reached = self.servers.reached_by(leader)
            staying = [one for one in voters if one in reached and one.node not in dropped]
            assert 2 * len(staying) > len(voters), f"a removal costs the majority: {self}"

    def _check_refusal(self, home: Directory) -> None:
        assert home in self._cancelled, f"the directory of {home.node} was never removed"

    def _is_member(self, name: str) -> bool:
        """Before the catalog has a list: whether most nodes that run have it in their files."""
        if self.members is not None:
            return name in self.members.names("active", "leaving")
        others = [node for node in self.processes.values() if node.directory.was_member]
        listing = [node for node in others if name in self.settings[node.name]]
        return bool(listing)

    def _check_holdings(self) -> None:
        with_logs = {server for log in self.servers.logs.values() for server in log}
        for name, node in self.processes.items():
            home = node.directory
            is_growing = self.servers.generation > 1 and len(self.names("active")) == 1
            if (self._is_member(name) or is_growing) and not home.removed_at:
                home.was_member |= node.is_open
            elif not home.was_member:
                assert not home.replicas, f"the guest {name} has stores"
                assert home.server not in with_logs or home in self._cancelled, (
                    f"the guest {name} has logs"
                )
            if home.removed_at and not node.is_terminated:
                known = node.membership.saved.members
                if known is not None and known.number >= home.removed_at:
                    assert name not in node.placement.active_nodes, "a removed directory is active"
        kept = [home for home in self.homes.values() if not home.removed_at]
        for store in filter(self.entries.get, STORES):
            assert any(store in home.replicas for home in kept), f"store {store} has no replica"

    def _check_server_removal(self, server: Server) -> None:
        node = self.processes.get(server.node)
        if node and node.server.own is server and not node.directory.removed_at:
            logs = [store for store, log in self.servers.logs.items() if server in log]
            assert not logs, f"{server} is removed with logs, while its node runs: {self}"

    def erase(self, via: str) -> bool:
        """Return whether an erasure through this node is confirmed."""
        node = self[via]
        if not node.confirms_erasure():
            return False
        asked = [self[member.name].directory for member in node.cluster.members]
        for home in self.directories:
            is_given_up = home.removed_at or home.node in self.catalog[-1].drained
            assert home in asked or is_given_up or not home.replicas, f"{home.node} keeps data"
        return True


MakeWorld = Callable[..., World]


@pytest.fixture
def make_world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[MakeWorld]:
    """Makes a settled cluster; takes the arguments of `World` from `names` on."""
    with ExitStack() as stack:
        yield lambda *names, **options: stack.enter_context(
            closing(World(tmp_path, monkeypatch, *names, **options))
        )
