"""The nodes of a cluster, which can be killed, paused, cut off and started again."""

import json
import os
import selectors
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Collection, Generator, Sequence
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from http.client import HTTPConnection
from itertools import product
from pathlib import Path
from signal import Signals
from typing import Any

import pyesdb
from pyesdb.cluster.dev import NAME, LocalCluster, LocalNode
from pyesdb.cluster.members import Cluster, Member, check_members, cluster_of
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.process import find_server_pid
from pyesdb.cluster.nats.supervisor import stop_orphaned_server
from pyesdb.engine.log.sharing import is_shared
from pyesdb.model.calls.administration import ListCopies, Request, VerifyCatalog
from pyesdb.model.results import CopyState, Problem, ReplicatedStore
from pyesdb.operations.cluster import describe
from tests.support.chaos.history import Broken
from tests.support.chaos.machines import Machines
from tests.support.cluster.monitoring import monitor_of
from tests.support.cluster.stalled_disk import stalled_disk

START_S = 60.0
TOO_OLD = "The catalog of this node is too old"
"""A node exits with these words, and copies the catalog at its next start."""
_READY_S = 2.0
_ASK = "import sys; from urllib.request import urlopen; print(urlopen(sys.argv[1]).read().decode())"


class Wrapped(LocalCluster):
    """Its nodes may differ in how they are started. With `machines` they are in a network."""

    def __init__(self, folder: Path, count: int, machines: Machines | None, spares: int) -> None:
        super().__init__(folder, count + spares)
        self.machines = machines
        self.hurried: defaultdict[str, set[str]] = defaultdict(set)
        """The arguments of hasty_node.py, by node."""
        self.taking_over: set[str] = set()
        self.releases: dict[str, Path] = {}
        """The folder of an earlier release, for the nodes that run it."""
        self.config: str | None = None
        if machines is not None:
            machines.mount(folder)
            self.members = check_members(
                [Member(member.name, machines.host(member.name)) for member in self.members]
            )
        self.places = {member.name: member for member in self.members}
        """The addresses of the members and of the spare machines."""
        self.members = self.members[:count]
        self.options = {member.name: self.members for member in self.members}
        """The `--nodes` of each node. Like a settings file, it ignores later changes."""

    def start_node(self, name: str) -> LocalNode:
        secret = (self.folder / "secret").read_text("utf-8")
        return self._start(cluster_of(NAME, name, self.options[name], secret))

    def _start(self, cluster: Cluster) -> LocalNode:
        name = cluster.node
        wrapper = [] if self.machines is None else self.machines.wrapper(name)
        if name in self.taking_over:
            wrapper += ["sh", "-c", 'exec "$@" --take-over', "sh"]
        program = Path(__file__).with_name("hasty_node.py")
        if release := self.releases.get(name):
            wrapper += ["env", f"PYTHONPATH={release / 'src'}"]
            program = release / "tests" / "support" / "chaos" / program.name
        if self.hurried[name]:
            wrapper += [sys.executable, str(program), *self.hurried[name]]
        return LocalNode(cluster, self.folder, wrapper, self.config)


class Nodes:
    """All nodes. `folder` has their directories and logs. Without `machines` all use loopback.

    `spares` is the number of further machines, on which nodes can be added.
    """

    def __init__(
        self, folder: Path, count: int = 3, machines: Machines | None = None, spares: int = 0
    ) -> None:
        self.folder = folder
        self.machines = machines
        self._majority = count // 2 + 1
        self._cluster = Wrapped(folder.resolve(), count, machines, spares)
        self._mutex = threading.Lock()
        self._healthy: set[str] = set()
        self._restarting: set[str] = set()
        """The victims of a second fault that do not run yet."""
        self.shared_streams: set[str] = set()
        """The keys of the shared streams that `wait_for_logs` has seen."""
        self._begin = 0.0
        self._with_majority: list[tuple[float, float]] = []

    @property
    def names(self) -> list[str]:
        """The machines that are in use. Between two faults, these are the members."""
        return [member.name for member in self._cluster.members]

    @property
    def spares(self) -> list[str]:
        """The machines that have no node."""
        return sorted(self._cluster.places.keys() - self.names)

    @property
    def config(self) -> str | None:
        """The settings file of all nodes."""
        return self._cluster.config

    def configure(self, settings: str) -> None:
        """Write the settings file, before the nodes start."""
        file = self._cluster.folder / "pyesdb.toml"
        file.write_text(settings, "utf-8")
        self._cluster.config = str(file)

    @property
    def releases(self) -> dict[str, Path]:
        """See `Wrapped.releases`. A change applies from a node's next start on."""
        return self._cluster.releases

    def install(self, names: Sequence[str]) -> str:
        """Put spare machines into use, without starting their nodes. Returns their `--nodes`."""
        cluster = self._cluster
        new = [cluster.places[name] for name in names]
        cluster.members = tuple(sorted([*cluster.members, *new]))
        cluster.options |= dict.fromkeys(names, cluster.members)
        return ",".join(map(str, new))

    def uninstall(self, name: str) -> None:
        """Turn a machine whose node has ended into a spare one."""
        cluster = self._cluster
        self.wipe(name)
        cluster.members = tuple([member for member in cluster.members if member.name != name])
        self._forget(name)
        self.note_removal(name)

    def note_removal(self, name: str) -> None:
        """Note that a node will not run again."""
        with self._recording():
            self._healthy.discard(name)
            self._restarting.discard(name)

    def wipe(self, name: str) -> None:
        """Empty the directory of a node that has ended. The directory may be a mount point."""
        if self.is_launched(name):
            self._node(name).process.wait(START_S)
            stop_orphaned_server(self.data(name) / "log")
        self._cluster.taking_over.discard(name)
        for path in list(self.data(name).glob("*")):
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    def is_launched(self, name: str) -> bool:
        """Whether a node has been started since its machine was put into use."""
        return any(node.name == name for node in self._cluster.nodes)

    def _forget(self, name: str) -> None:
        if self.is_launched(name):
            old = self._node(name)
            old.process.wait(START_S)
            if old.process.stdout is not None:
                old.process.stdout.close()
            self._cluster.nodes = [node for node in self._cluster.nodes if node is not old]

    def start(self) -> None:
        """Start all nodes for the first time."""
        self._cluster.start()
        for name in self.names:
            self._changed(name, healthy=True)

    def launch_all(self, taking_over: str) -> None:
        """Start all nodes for the first time, one with --take-over, without waiting for them."""
        self._cluster.taking_over.add(taking_over)
        self._cluster.nodes = [self._cluster.start_node(name) for name in self.names]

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
        """The address of all machines, which names another one first.

        With an even number the client stays there, so that a store is written through all nodes.
        """
        turn = first % len(self.names)
        url = self._url(self.names[turn:] + self.names[:turn] + self.spares)
        return url if first % 2 else f"{url}{'&' if '?' in url else '?'}spread=off"

    def _url(self, names: Sequence[str]) -> str:
        members = self._cluster.places
        places = [f"{members[name].host}:{members[name].port}" for name in names]
        if self.machines is None:
            return f"pyesdb://{','.join(places)}"
        return f"pyesdb://{self._secret()}@{','.join(places)}?tls=off"

    def _secret(self) -> str:
        return (self.folder / "secret").read_text("utf-8")

    def open(self, name: str) -> pyesdb.Database:
        """What one node has."""
        return pyesdb.open(self._url([name]))

    def is_ready(self, name: str) -> bool:
        """What a node tells a load balancer."""
        member = self._cluster.places[name]
        with closing(HTTPConnection(member.host, member.port, timeout=_READY_S)) as connection:
            try:
                connection.request("GET", "/health/ready")
                return connection.getresponse().status == HTTPStatus.OK
            except OSError:
                return False

    def data(self, name: str) -> Path:
        """The directory of a node."""
        return self._cluster.folder / name

    def said(self, name: str) -> str:
        """All that a node has logged."""
        return self._node(name).log.read_text("utf-8", "replace")

    def ended(self) -> dict[str, int]:
        """The exit codes of the nodes whose processes have ended."""
        codes = {node.name: node.process.poll() for node in self._cluster.nodes}
        return {name: code for name, code in codes.items() if code is not None}

    def copies(self) -> dict[str, list[CopyState]]:
        """The copies of all stores, by node."""
        return {name: self._ask(name, ListCopies()) for name in self.names}

    def wait_for_logs(self) -> None:
        """Wait until each log is complete on all nodes: only then it survives that one is lost.

        Those of stores that are created meanwhile do not count.
        """
        end = time.monotonic() + START_S
        missing = set(self._incomplete_logs())
        while missing:
            # A busy server takes long to answer, and lists streams that were deleted meanwhile.
            is_late = time.monotonic() > end
            missing.intersection_update(self._incomplete_logs())
            if missing and is_late:
                raise TimeoutError(
                    f"after {START_S:.0f} s these logs have too few copies: {missing}"
                )
            time.sleep(0.2)

    def _incomplete_logs(self) -> list[str]:
        """The streams without a leader, or without two replicas that have everything.

        An empty stream that was made while a node was down may never be used.
        """
        complete: dict[str, bool] = {}
        for name in self.names:
            kept = json.loads((self.data(name) / "log" / "server.json").read_bytes())
            state = self._log_state(name)
            if state.get("meta_cluster", {}).get("cluster_size") != len(self.names):
                return [f"the group of {name}"]
            for account in state.get("account_details", []):
                for stream in account.get("stream_detail", []):
                    if stream["config"]["num_replicas"] < 3 and not stream["state"]["last_seq"]:
                        continue
                    if is_shared(key := stream["name"].rpartition("-")[2]):
                        self.shared_streams.add(key)
                    group: dict[str, Any] = stream.get("cluster") or {}
                    others: list[dict[str, Any]] = group.get("replicas") or []
                    known = complete.setdefault(stream["name"], False)
                    if group.get("leader") == kept["server_name"] and not known:
                        current = [each["current"] for each in others]
                        complete[stream["name"]] = current == [True, True]
        return [name for name, done in complete.items() if not done]

    def has_replaced_its_server(self, name: str) -> bool:
        """Whether the servers' own group has a node's new server, and no former one."""
        group = self._log_state(name).get("meta_cluster", {})
        others = group.get("replicas") or []
        return group.get("cluster_size") == len(others) + 1 == len(self.names)

    def leader(self, store: str) -> str:
        """The node whose server leads the log of a store. If it sleeps, that of the catalog."""
        return self._log_of(store).leader or self._log_of("$system").leader

    def first_entry(self, store: str) -> int:
        """The first entry that the log of a store still has."""
        return self._log_of(store).first

    def _log_of(self, store: str) -> ReplicatedStore:
        end = time.monotonic() + START_S
        with pyesdb.open(self.address()) as db:
            while time.monotonic() < end:
                for found in describe(db, store).stores:
                    if found.leader or found.asleep:
                        return found
        raise TimeoutError(f"the log of {store} has no leader though a majority runs")

    def _log_state(self, name: str) -> dict[str, Any]:
        """What a nats-server says on its monitoring port, which is on the loopback of its node."""
        monitor, path = monitor_of(self.data(name)), "/jsz?accounts=true&streams=true&config=true"
        if self.machines is None:
            return monitor.ask(path) or {}
        found = subprocess.run(
            [
                *self.machines.wrapper(name),
                sys.executable,
                "-Ic",
                _ASK,
                f"http://{LOOPBACK}:{monitor.port}{monitor.base_path}{path}",
            ],
            check=False,
            capture_output=True,
        )
        return json.loads(found.stdout or b"{}")

    def verify_catalog(self, name: str) -> Sequence[Problem]:
        """What is wrong with a node's copy of the catalog."""
        return self._ask(name, VerifyCatalog()).problems

    def _ask[T](self, name: str, request: Request[T]) -> T:
        with self.open(name) as db:
            return db._backend.administer(request)  # pyright: ignore[reportPrivateUsage]

    # -- faults

    def signal(self, name: str, number: Signals, *, node: bool, log: bool) -> None:
        """Send a signal to the process of a node, or that of its nats-server, or both."""
        if number is not signal.SIGCONT:
            self._changed(name, healthy=False)
        if log and (pid := find_server_pid(self.data(name) / "log")) is not None:
            with suppress(ProcessLookupError):  # a removed node stops its server
                os.kill(pid, number)
        if node:
            self._node(name).process.send_signal(number)

    def end(self, name: str) -> None:
        """End a node as an operator does, and wait for it."""
        self.signal(name, signal.SIGTERM, node=True, log=False)
        self._node(name).process.wait(START_S)

    def crash(self, names: Sequence[str], *, log: bool = True) -> None:
        """Kill nodes, and wait until their processes can change no file."""
        for name in names:
            self.signal(name, signal.SIGKILL, node=True, log=log)
        for name in names:
            self._node(name).process.wait(START_S)

    def end_logs(self, names: Sequence[str], number: Signals = Signals.SIGKILL) -> None:
        """End the nats-servers of nodes, and wait until the nodes have started them again."""
        ended = {name: find_server_pid(self.data(name) / "log") for name in names}
        for name in names:
            self.signal(name, number, node=False, log=True)
        end = time.monotonic() + START_S
        for name in names:
            while find_server_pid(self.data(name) / "log") in (None, ended[name]):
                if time.monotonic() > end:
                    raise TimeoutError(f"{name} has no nats-server after {START_S:.0f} s")
                time.sleep(0.05)
            self._changed(name, healthy=True)

    def begin(self, names: Sequence[str]) -> None:
        """Start nodes whose processes have ended, and wait until they are ready."""
        for name in names:
            self.launch(name)
        self.wait_until_ready(names)

    def launch(self, name: str) -> None:
        """Start a node when its process has ended, without waiting until it is ready."""
        self._forget(name)
        self._cluster.nodes.append(self._cluster.start_node(name))

    def wait_until_ready(self, names: Sequence[str]) -> None:
        """Wait for nodes that were launched."""
        for name in names:
            if not self.gets_ready(name):
                raise Broken(f"node {name} did not start again: {self.read_last_log_line(name)}")

    def gets_ready(self, name: str) -> bool:
        """Wait until a node that was launched is ready, or has ended."""
        if not self.has_started(name, START_S):
            raise TimeoutError(f"node {name} was not ready within {START_S:.0f} s")
        output = self._node(name).process.stdout
        assert output is not None
        is_ready = bool(output.readline())
        self._changed(name, healthy=is_ready)
        return is_ready

    def has_started(self, name: str, timeout_s: float = 0) -> bool:
        """Whether `gets_ready` would return without waiting."""
        output = self._node(name).process.stdout
        assert output is not None
        with selectors.DefaultSelector() as events:
            events.register(output, selectors.EVENT_READ)
            return bool(events.select(timeout_s))

    def has_ended(self, name: str) -> bool:
        """Whether the process of a node has ended."""
        return self._node(name).process.poll() is not None

    def read_last_log_line(self, name: str) -> str:
        """The last line that a node has logged."""
        return self._node(name).read_last_log_line()

    def hurry(self, name: str, what: str) -> None:
        """From its next start on, a node does something all the time (hasty_node.py)."""
        self._cluster.hurried[name].add(what)

    @contextmanager
    def hurrying(self, name: str, what: str) -> Generator[None]:
        """The same for a block that starts the node. Afterwards it is restarted as it was."""
        self.hurry(name, what)
        yield
        self._cluster.hurried[name].discard(what)
        self.wait_for_logs()
        self.end(name)
        self.begin([name])

    def is_hurrying(self, what: str) -> bool:
        """Whether any node does that."""
        return any(what in found for found in self._cluster.hurried.values())

    @contextmanager
    def cutting_off(self, name: str) -> Generator[None]:
        """Unplug a node during a block. Only with `machines`."""
        assert self.machines is not None
        self._changed(name, healthy=False)
        self.machines.cut_off(name)
        yield
        self.machines.join(name)
        self._changed(name, healthy=True)

    @contextmanager
    def separating(self, some: Sequence[str], others: Sequence[str]) -> Generator[None]:
        """Let two groups of nodes not reach each other during a block. Only with `machines`."""
        assert self.machines is not None
        for one, other in product(some, others):
            self.machines.separate(one, other)
        yield
        for one, other in product(some, others):
            self.machines.connect(one, other)

    def fill_disk(self, name: str, seconds: float) -> None:
        """Leave a node without disk space for a while. Only with `machines`."""
        assert self.machines is not None
        self._changed(name, healthy=False)
        self.machines.fill(name)
        time.sleep(seconds)
        self.machines.make_room(name)
        self._changed(name, healthy=True)

    @contextmanager
    def stalling(self, name: str) -> Generator[None]:
        """Let every sync of a node and its nats-server hang, for the duration of a block."""
        pids = self._node(name).process.pid, find_server_pid(self.data(name) / "log")
        self._changed(name, healthy=False)
        with stalled_disk(*filter(None, pids)):
            yield
        self._changed(name, healthy=True)

    @contextmanager
    def excusing_pauses(self, victims: Collection[str] = ()) -> Generator[None]:
        """Count no majority as healthy while two nodes have faults.

        That lasts for a block, and then until its `victims` run again.
        """
        majority = self._majority
        self._require(len(self._cluster.places) + 1)
        yield
        with self._recording():
            self._restarting.update(set(victims) - self._healthy)
        self._require(majority)

    def recovered(self, name: str) -> None:
        """Note that a node can work again."""
        self._changed(name, healthy=True)

    def with_majority(self) -> list[tuple[float, float]]:
        """The times when a majority of the nodes was healthy."""
        with self._mutex:
            end = [(self._begin, time.monotonic())] if self._has_majority() else []
            return self._with_majority + end

    def _changed(self, name: str, *, healthy: bool) -> None:
        with self._recording():
            (self._healthy.add if healthy else self._healthy.discard)(name)
            self._restarting -= self._healthy

    def _has_majority(self) -> bool:
        return len(self._healthy) >= self._majority and not self._restarting

    def _require(self, count: int) -> None:
        with self._recording():
            self._majority = count

    @contextmanager
    def _recording(self) -> Generator[None]:
        """Record whether a block gains or loses the healthy majority."""
        with self._mutex:
            before = self._has_majority()
            yield
            after = self._has_majority()
            if after and not before:
                self._begin = time.monotonic()
            elif before and not after:
                self._with_majority.append((self._begin, time.monotonic()))

    def _node(self, name: str) -> LocalNode:
        return next(node for node in self._cluster.nodes if node.name == name)
