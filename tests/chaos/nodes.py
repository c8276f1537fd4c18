"""The nodes of a cluster, which can be killed, paused, cut off and started again."""

from __future__ import annotations

import json
import os
import selectors
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, TypeVar, cast
from urllib.parse import urlsplit

import pyesdb
from pyesdb.cluster.local_cluster import LocalCluster, LocalNode
from pyesdb.cluster.log_monitoring import ask
from pyesdb.cluster.log_process import process_of
from pyesdb.cluster.members import Cluster, Member, check_members
from pyesdb.cluster.ports import LOOPBACK
from pyesdb.model.administration import ListCopies, Request, VerifyCatalog
from pyesdb.model.results import CopyState, Problem
from pyesdb.operations.cluster import describe
from tests.chaos.history import Broken
from tests.chaos.machines import Machines

T = TypeVar("T")
START_S = 60.0
_ASK = "import sys; from urllib.request import urlopen; print(urlopen(sys.argv[1]).read().decode())"


class Wrapped(LocalCluster):
    """Other commands may run those of its nodes. With `machines` they are in a network."""

    def __init__(self, folder: Path, count: int, machines: Machines | None) -> None:
        super().__init__(folder, count)
        self.machines = machines
        self.wrappers: dict[str, Sequence[str]] = {}
        if machines is not None:
            machines.mount(folder)
            self.members = check_members(
                [Member(member.name, machines.host(member.name)) for member in self.members]
            )

    def _start(self, cluster: Cluster) -> LocalNode:
        machine = () if self.machines is None else self.machines.wrapper(cluster.node)
        return LocalNode(cluster, self.folder, [*machine, *self.wrappers.get(cluster.node, ())])


class Nodes:
    """All nodes. `folder` has their directories and logs. Without `machines` all use loopback."""

    def __init__(self, folder: Path, count: int = 3, machines: Machines | None = None) -> None:
        self.folder = folder
        self.machines = machines
        self._majority = count // 2 + 1
        self._cluster = Wrapped(folder.resolve(), count, machines)
        self._mutex = threading.Lock()
        self._healthy: set[str] = set()
        self._begin = 0.0
        self._with_majority: list[tuple[float, float]] = []

    @property
    def names(self) -> list[str]:
        return [member.name for member in self._cluster.members]

    def start(self) -> None:
        """Start all nodes for the first time."""
        self._cluster.start()
        for name in self.names:
            self._changed(name, healthy=True)

    def stop(self) -> None:
        """Stop everything that runs."""
        for node in self._cluster.nodes:
            if node.process.poll() is None:
                node.process.send_signal(signal.SIGCONT)
        self._cluster.stop()
        for node in self._cluster.nodes:
            if node.process.stdout is not None:
                node.process.stdout.close()

    def address(self, first: int = 0) -> str:
        """The address of all nodes, which names another one first."""
        first %= len(self.names)
        return self._url(self.names[first:] + self.names[:first])

    def _url(self, names: Sequence[str]) -> str:
        places = [urlsplit(self._node(name).url).netloc for name in names]
        if self.machines is None:
            return f"pyesdb://{','.join(places)}"
        return f"pyesdb://{self._secret()}@{','.join(places)}?tls=off"

    def _secret(self) -> str:
        return (self.folder / "secret").read_text("utf-8")

    def open(self, name: str) -> pyesdb.Database:
        """What one node has."""
        return pyesdb.open(self._url([name]))

    def data(self, name: str) -> Path:
        """The directory of a node."""
        return self._node(name).data

    def copies(self) -> dict[str, list[CopyState]]:
        """The copies of all stores, by node."""
        return {name: self._ask(name, ListCopies()) for name in self.names}

    def wait_for_logs(self) -> None:
        """Wait until each log is complete on all nodes: only then it survives that one is lost.

        Those of stores that are created meanwhile do not count.
        """
        end = time.monotonic() + START_S
        missing = set(self._incomplete_logs())
        while missing := missing.intersection(self._incomplete_logs()):
            if time.monotonic() > end:
                raise Broken(f"after {START_S:.0f} s these logs have too few copies: {missing}")
            time.sleep(0.2)

    def _incomplete_logs(self) -> list[str]:
        """The streams without a leader, or without two replicas that have everything."""
        complete: dict[str, bool] = {}
        for name in self.names:
            kept = json.loads((self.data(name) / "log" / "server.json").read_bytes())
            state = self._log_state(name, kept["monitor_port"])
            if state.get("meta_cluster", {}).get("cluster_size") != len(self.names):
                return [f"the group of {name}"]
            for account in state.get("account_details", []):
                for stream in account.get("stream_detail", []):
                    group: dict[str, Any] = stream.get("cluster") or {}
                    others: list[dict[str, Any]] = group.get("replicas") or []
                    known = complete.setdefault(stream["name"], False)
                    if group.get("leader") == kept["server_name"] and not known:
                        current = [each["current"] for each in others]
                        complete[stream["name"]] = current == [True, True]
        return [name for name, done in complete.items() if not done]

    def leader(self, store: str) -> str:
        """The node whose server leads the log of a store. It has one after `wait_for_logs`."""
        end = time.monotonic() + START_S
        with pyesdb.open(self.address()) as db:
            while time.monotonic() < end:
                for found in describe(db).stores:
                    if found.store_id == store and found.leader:
                        return found.leader
        raise Broken(f"the log of {store} has no leader though all nodes run")

    def _log_state(self, name: str, port: int) -> dict[str, Any]:
        """What a nats-server says on its monitoring port, which is on the loopback of its node."""
        path = "/jsz?accounts=true&streams=true"
        if self.machines is None:
            return cast("dict[str, Any]", ask(port, path) or {})
        found = subprocess.run(
            [
                *self.machines.wrapper(name),
                sys.executable,
                "-Ic",
                _ASK,
                f"http://{LOOPBACK}:{port}{path}",
            ],
            check=False,
            capture_output=True,
        )
        return json.loads(found.stdout or b"{}")

    def verify_catalog(self, name: str) -> Sequence[Problem]:
        """What is wrong with a node's copy of the catalog."""
        return self._ask(name, VerifyCatalog()).problems

    def _ask(self, name: str, request: Request[T]) -> T:
        with self.open(name) as db:
            return db._backend.administer(request)  # pyright: ignore[reportPrivateUsage]

    # -- faults

    def signal(self, name: str, number: signal.Signals, *, node: bool, log: bool) -> None:
        """Send a signal to the process of a node, or that of its nats-server, or both."""
        if number is not signal.SIGCONT:
            self._changed(name, healthy=False)
        if log and (pid := process_of(self.data(name) / "log")) is not None:
            os.kill(pid, number)
        if node:
            self._node(name).process.send_signal(number)

    def end(self, name: str) -> None:
        """End a node as an operator does, and wait for it."""
        self.signal(name, signal.SIGTERM, node=True, log=False)
        self._node(name).process.wait(START_S)

    def kill_log(self, name: str) -> None:
        """Kill the nats-server of a node, and wait until the node has started it again."""
        folder = self.data(name) / "log"
        killed = process_of(folder)
        self.signal(name, signal.SIGKILL, node=False, log=True)
        end = time.monotonic() + START_S
        while process_of(folder) in (None, killed):
            if time.monotonic() > end:
                raise Broken(f"{name} has no nats-server after {START_S:.0f} s")
            time.sleep(0.05)
        self._changed(name, healthy=True)

    def begin(self, names: Sequence[str]) -> None:
        """Start nodes whose processes have ended, and wait until they are ready."""
        for name in names:
            place = self.names.index(name)
            old = self._cluster.nodes[place]
            old.process.wait(START_S)
            if old.process.stdout is not None:
                old.process.stdout.close()
            self._cluster.nodes[place] = self._cluster.start_node(name)
        for name in names:
            self._wait_until_ready(self._node(name))
            self._changed(name, healthy=True)

    def restart_through(self, name: str, wrapper: Sequence[str]) -> None:
        """Restart a node. From now on, this command runs that of the node."""
        self.end(name)
        self._cluster.wrappers[name] = wrapper
        self.begin([name])

    def cut_off(self, name: str, seconds: float) -> None:
        """Unplug a node for a while. Only with `machines`."""
        assert self.machines is not None
        self._changed(name, healthy=False)
        self.machines.cut_off(name)
        time.sleep(seconds)
        self.machines.join(name)
        self._changed(name, healthy=True)

    def separate(self, one: str, other: str, seconds: float) -> None:
        """Let two nodes not reach each other for a while. Only with `machines`."""
        assert self.machines is not None
        self.machines.separate(one, other)
        time.sleep(seconds)
        self.machines.connect(one, other)

    def fill_disk(self, name: str, seconds: float) -> None:
        """Leave a node without disk space for a while. Only with `machines`."""
        assert self.machines is not None
        self._changed(name, healthy=False)
        self.machines.fill(name)
        time.sleep(seconds)
        self.machines.make_room(name)
        self._changed(name, healthy=True)

    def recovered(self, name: str) -> None:
        """Note that a node can work again."""
        self._changed(name, healthy=True)

    def with_majority(self) -> list[tuple[float, float]]:
        """The times when a majority of the nodes was healthy."""
        with self._mutex:
            is_healthy = len(self._healthy) >= self._majority
            end = [(self._begin, time.monotonic())] if is_healthy else []
            return self._with_majority + end

    def _changed(self, name: str, *, healthy: bool) -> None:
        with self._mutex:
            before = len(self._healthy) >= self._majority
            (self._healthy.add if healthy else self._healthy.discard)(name)
            after = len(self._healthy) >= self._majority
            if after and not before:
                self._begin = time.monotonic()
            elif before and not after:
                self._with_majority.append((self._begin, time.monotonic()))

    def _node(self, name: str) -> LocalNode:
        return self._cluster.nodes[self.names.index(name)]

    def _wait_until_ready(self, node: LocalNode) -> None:
        assert node.process.stdout is not None
        with selectors.DefaultSelector() as events:
            events.register(node.process.stdout, selectors.EVENT_READ)
            if not events.select(START_S):
                raise Broken(f"node {node.name} was not ready within {START_S:.0f} s")
        if not node.process.stdout.readline():
            raise Broken(f"node {node.name} did not start again: {node.last_words()}")
