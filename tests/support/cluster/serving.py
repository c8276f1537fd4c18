"""Nodes on loopback, each as a `pyesdb serve` with options of the test."""

import signal
import subprocess
import sys
from collections.abc import Collection, Sequence
from pathlib import Path

from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.cluster.nats.process import PID
from pyesdb.cluster.nats.supervisor import stop_orphaned_server
from tests.support.cluster.fixtures import SECRET, three
from tests.support.cluster.ports import free_ports

# One process repeats the command, because starting Python for each poll would occupy half a core.
_POLL_STATUS = """
import os, sys, time
from pyesdb.cli.app import main

parent = os.getppid()
while os.getppid() == parent:
    try:
        main(["cluster", "status", "--url", sys.argv[1]])
    except SystemExit as end:
        if not end.code:
            raise
    time.sleep(0.5)
"""


def wait_until_healthy(url: str) -> None:
    """Wait until `cluster status` says that all is well: then any one node may be stopped."""
    command = [sys.executable, "-c", _POLL_STATUS, url]
    poll = subprocess.run(command, check=False, capture_output=True, text=True)
    assert poll.returncode == 0, poll.stderr


class Node:
    """A process, and the file with its log."""

    def __init__(self, command: list[str], log: Path) -> None:
        self.log = log
        with open(log, "wb") as file:
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=file
            )

    def wait_until_ready(self) -> None:
        assert self.process.stdout is not None
        assert b"serving" in self.process.stdout.readline(), self.said

    def wait_for_refusal(self) -> str:
        """What the node says when it ends by itself."""
        assert self.process.stdout is not None
        assert b"serving" not in self.process.stdout.readline(), self.said
        assert self.process.wait() == 2, self.said
        return self.said.splitlines()[-1]

    @property
    def said(self) -> str:
        return self.log.read_text("utf-8")

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        stop_together([self], number)


def stop_together(nodes: Collection[Node], number: signal.Signals = signal.SIGTERM) -> None:
    """Signal each node once. A second signal may end a node before it stops its nats-server."""
    for node in nodes:
        node.process.send_signal(number)
    for node in nodes:
        node.process.wait()
        assert node.process.stdout is not None
        node.process.stdout.close()


class Cluster:
    """The nodes a, b and c. `options` are for all of them."""

    def __init__(self, folder: Path, *options: str) -> None:
        self.folder = folder
        self.members = {member.name: member for member in three()}
        self._options = options
        self._nodes: list[Node] = []
        self.secret = folder / "secret"
        self.secret.write_text(SECRET)

    def have_five(self) -> None:
        """Before the start: let it have the nodes a to e."""
        ports = free_ports(10)
        self.members = {name: Member(name, LOOPBACK, ports.pop(), ports.pop()) for name in "abcde"}

    def begin(
        self,
        name: str,
        *options: str,
        data: str = "",
        secret: str = "",
        name_of_cluster: str = "",
        wrapper: Sequence[str] = (),
    ) -> Node:
        """Start a node. `wrapper`: a command that runs its command."""
        secret_file = self.secret
        if secret:
            secret_file = self.folder / "another-secret"
            secret_file.write_text(secret)
        command = [
            *wrapper,
            *(sys.executable, "-m", "pyesdb.cli", "serve", "--data", self.folder / (data or name)),
            *("--cluster", name_of_cluster or "shop", "--node", name),
            *("--nodes", ",".join(map(str, self.members.values()))),
            *("--cluster-secret-file", secret_file, *self._options, *options),
        ]
        found = Node([str(word) for word in command], self.folder / f"{len(self._nodes)}.log")
        self._nodes.append(found)
        return found

    def start(self, *, healthy: bool = True) -> dict[str, Node]:
        """Start all nodes, and wait until they serve and, by default, the cluster is healthy."""
        found = {name: self.begin(name) for name in self.members}
        for node in found.values():
            node.wait_until_ready()
        if healthy:
            wait_until_healthy(self.url(next(iter(self.members))))
        return found

    def url(self, member: Member | str) -> str:
        found = self.members[member] if isinstance(member, str) else member
        return f"pyesdb://{found.host}:{found.port}"

    def address(self, names: str) -> str:
        """The address of several nodes."""
        return "pyesdb://" + ",".join(self.url(name).removeprefix("pyesdb://") for name in names)

    def stop(self) -> None:
        """End all that runs."""
        for node in self._nodes:
            if node.process.poll() is None:
                node.process.terminate()
        for node in self._nodes:
            node.stop()
        for file in self.folder.glob(f"*/log/{PID}"):  # of nodes that were killed
            stop_orphaned_server(file.parent)
