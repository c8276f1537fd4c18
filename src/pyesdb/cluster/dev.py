"""A cluster whose nodes all run on this machine, each as a `pyesdb serve` with its own directory.

cluster.json  the nodes and their ports
secret        the cluster secret
a/, a.log     the directory of node a, and its log
"""

import secrets
import selectors
import subprocess
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from pyesdb.cluster.members import Cluster, Member, check_members, cluster_of, url_host
from pyesdb.cluster.membership.saved import read_saved
from pyesdb.cluster.nats.ports import LOOPBACK, free_ports
from pyesdb.cluster.nats.process import PID, find_program, find_server_pid
from pyesdb.cluster.nats.supervisor import stop_orphaned_server
from pyesdb.cluster.private_files import write_private
from pyesdb.model.errors import Fault, InvalidTarget, RequestError
from pyesdb.platform.files import is_system_entry
from pyesdb.platform.processes import DETACHED
from pyesdb.platform.signals import SIGNAL_CHECK_S, kill
from pyesdb.wire.local import is_loopback

NAME = "local"
NODES = 3
STOP_S = 60.0
_LETTERS = "abcdefghijklmnopqrstuvwxyz"


class Plan(msgspec.Struct):
    """The content of cluster.json."""

    ports: dict[str, tuple[int, int]]
    """The ports of each node: the client port and the log server's port."""


class _Error(msgspec.Struct):
    message: str


class LocalNode:
    """One node of a local cluster. `wrapper` is a prefix for the node's command line."""

    def __init__(
        self, cluster: Cluster, folder: Path, wrapper: Iterable[str] = (), config: str | None = None
    ) -> None:
        self.name = cluster.node
        self.url = f"pyesdb://{url_host(cluster.own.host)}:{cluster.own.port}"
        self.data = folder / self.name
        self.log = folder / f"{self.name}.log"
        nodes = ",".join(map(str, cluster.members))
        self.command = [
            *(sys.executable, "-m", "pyesdb.cli", "serve", "--data", str(self.data)),
            *("--cluster", cluster.name, "--node", self.name, "--nodes", nodes),
            *("--cluster-secret-file", str(folder / "secret")),
        ]
        if not is_loopback(cluster.own.host):
            self.command.append("--insecure")
        if config is not None:
            self.command += ["--config", config]
        self.ready = False
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                [*wrapper, *self.command, "--json"],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                **DETACHED,  # Ctrl-C must reach only the supervising command
            )

    def log_servers(self) -> list[int]:
        """Return the pid of the node's log server as a list; empty if it is not running."""
        pids = [find_server_pid(file.parent) for file in self.data.glob(f"*/{PID}")]
        return [pid for pid in pids if pid is not None]

    def read_last_log_line(self) -> str:
        """Return the last line of the node's log, or only its message if it is a JSON error."""
        lines = self.log.read_text("utf-8", "replace").strip().splitlines()
        if not lines:
            return "its log is empty"
        try:
            return msgspec.json.decode(lines[-1], type=_Error).message
        except msgspec.MsgspecError:
            return lines[-1]


class LocalCluster:
    """Starts the nodes of a cluster on loopback, watches them, and stops them.

    `count` is the number of nodes. None keeps the existing number, or means three in a new cluster.
    `config` is the settings file of all nodes.
    """

    def __init__(self, folder: Path, count: int | None = None, config: str | None = None) -> None:
        self._config = config
        self.folder = folder = folder.absolute()
        self.members = _prepare_members(folder, count)
        secret = folder / "secret"
        if not secret.exists():
            write_private(secret, secrets.token_urlsafe(32))
        self.nodes: list[LocalNode] = []
        self._events = selectors.DefaultSelector()

    @property
    def url(self) -> str:
        """The address of the cluster, which lists all nodes."""
        addresses = [f"{LOOPBACK}:{member.port}" for member in self.members]
        return f"pyesdb://{','.join(addresses)}"

    def start(self) -> None:
        """Start all nodes, and wait until they are ready. Raises Fault if a node exits first."""
        find_program()  # fail once here, instead of in every node
        self.nodes = [self._launch(member.name) for member in self.members]
        self.wait_until_ready()

    def start_node(self, name: str) -> LocalNode:
        """Start a node without watching its process."""
        secret = (self.folder / "secret").read_text("utf-8")
        return self._start(cluster_of(NAME, name, self.members, secret))

    def _start(self, cluster: Cluster) -> LocalNode:
        return LocalNode(cluster, self.folder, config=self._config)

    def _launch(self, name: str) -> LocalNode:
        node = self.start_node(name)
        assert node.process.stdout is not None
        self._events.register(node.process.stdout, selectors.EVENT_READ, node)
        return node

    def wait_until_ready(self) -> None:
        """Wait until all nodes serve clients. Raises Fault if a node exits first."""
        while not all(node.ready for node in self.nodes):
            for node in self._wait():
                raise Fault(
                    f"Node {node.name} did not start: {node.read_last_log_line()} "
                    f"(the log is {node.log})."
                )

    def kill(self, node: LocalNode) -> None:
        """Kill a node and its log server at the same time, as a power failure would."""
        servers = node.log_servers()
        node.process.kill()  # first, or the node would restart its log server
        for pid in servers:
            kill(pid)
        self._reap(node)

    def terminate(self, node: LocalNode) -> None:
        """Stop a node gracefully."""
        node.process.terminate()
        self._reap(node)

    def _reap(self, node: LocalNode) -> None:
        assert node.process.stdout is not None
        self._events.unregister(node.process.stdout)
        node.process.wait()
        node.process.stdout.close()

    def restart(self, node: LocalNode) -> None:
        """Restart a node that has exited. Call `wait_until_ready` to wait for it."""
        self.nodes[self.nodes.index(node)] = self._launch(node.name)

    def iter_exits(self) -> Iterator[LocalNode]:
        """Yield each node as it exits, until no node is running."""
        while self._events.get_map():
            yield from self._wait()

    def stop(self) -> None:
        """Stop the nodes and their log servers. A second Ctrl-C kills the nodes without waiting."""
        try:
            for node in self.nodes:
                if node.process.poll() is None:
                    node.process.terminate()
            for node in self.nodes:
                with suppress(subprocess.TimeoutExpired):
                    node.process.wait(STOP_S)
        finally:
            for node in self.nodes:
                node.process.kill()
                node.process.wait()
                assert node.process.stdout is not None
                node.process.stdout.close()
                for file in node.data.glob(f"*/{PID}"):  # a killed node leaves its server running
                    stop_orphaned_server(file.parent)
            self._events.close()

    def _wait(self) -> Iterator[LocalNode]:
        """Wait briefly for a node to become ready or to exit. Yield the nodes that have exited."""
        for key, _ in self._events.select(SIGNAL_CHECK_S):
            node: LocalNode = key.data
            assert node.process.stdout is not None
            if node.process.stdout.readline():  # a node prints its address when it is ready
                node.ready = True
            else:
                self._reap(node)
                yield node


def find_removed(folder: Path, names: Collection[str]) -> set[str]:
    """Return the nodes of a local cluster that `cluster remove` has removed."""
    saved = [read_saved(folder / name) for name in names]
    lists = [each.members for each in saved if each and each.members]
    newest = max(lists, key=lambda members: members.number, default=None)
    return set(names) - newest.names() if newest else set()


def _prepare_members(folder: Path, count: int | None) -> tuple[Member, ...]:
    """Load or create the node list in `folder`, assign free ports, and return the members."""
    file = folder / "cluster.json"
    try:
        plan = msgspec.json.decode(file.read_bytes(), type=Plan)
    except FileNotFoundError:
        if folder.exists() and not all(is_system_entry(path.name) for path in folder.iterdir()):
            raise InvalidTarget(
                f"{folder} has other files and no local cluster: specify an empty directory."
            ) from None
        plan = Plan({_LETTERS[number]: (0, 0) for number in range(count or NODES)})
    except (NotADirectoryError, msgspec.MsgspecError) as error:
        raise InvalidTarget(f"{file} cannot be read ({error}): use another directory.") from None
    for name in find_removed(folder, plan.ports):
        del plan.ports[name]
    if count not in (None, len(plan.ports)):
        raise RequestError(
            f"{folder} has a cluster of {len(plan.ports)} nodes: omit --nodes, or specify another "
            "directory."
        )
    free = iter(free_ports(*[port for ports in plan.ports.values() for port in ports]))
    plan.ports = {name: (next(free), next(free)) for name in plan.ports}
    members = check_members([Member(name, LOOPBACK, *plan.ports[name]) for name in plan.ports])
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_private(file, msgspec.json.encode(plan).decode())
    return members
