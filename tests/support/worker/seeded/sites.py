"""What the workers connect to: a server, or three nodes."""

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

import pytest

import pyesdb
from pyesdb.operations.access import add_token
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.serving import Cluster, Node, wait_until_healthy
from tests.support.worker.processes import ServerProcess, to_url


class Site(Protocol):
    ports: list[int]
    admin_token: str

    def kill(self, index: int) -> None:
        """Kill the process that listens on `ports[index]`."""

    def restart(self, index: int) -> None:
        """Start it again, and wait until another process may be killed."""


class ServerSite:
    """The caller ends `server`."""

    def __init__(self, folder: Path) -> None:
        self.server = ServerProcess(folder, "server")
        self.ports = [self.server.port]
        self.admin_token = ""

    def start(self) -> None:
        """Start the server on a new directory, which it writes in its own format."""
        self.server.start()
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("XDG_STATE_HOME", str(self.server.folder / "state"))
            with pyesdb.open(to_url(self.ports), timeout=60) as db:
                self.admin_token = add_token(db, "admin", stores=["*"], may=["admin"])

    def kill(self, index: int) -> None:
        del index
        self.server.kill()

    def restart(self, index: int) -> None:
        del index
        self.server.start()


class ClusterSite:
    """The caller ends `cluster`."""

    def __init__(self, cluster: Cluster, nodes: dict[str, Node]) -> None:
        self._cluster, self._nodes = cluster, nodes
        self._names = list(cluster.members)
        self.ports = [member.port for member in cluster.members.values()]
        self.admin_token = SECRET

    def kill(self, index: int) -> None:
        self._nodes[self._names[index]].stop(signal.SIGKILL)

    def restart(self, index: int) -> None:
        name = self._names[index]
        self._nodes[name] = node = self._cluster.begin(name)
        node.wait_until_ready()
        wait_until_healthy(to_url([self.ports[index]], SECRET))


@pytest.fixture
def server_site(tmp_path: Path) -> Iterator[ServerSite]:
    """A server that is not yet started."""
    site = ServerSite(tmp_path)
    yield site
    site.server.kill()
