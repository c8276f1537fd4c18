"""A kind of target: three nodes of a cluster in this process, each with a server, and clients."""

import shutil
from contextlib import ExitStack
from pathlib import Path
from typing import Any, ClassVar
from zlib import crc32

from pyesdb.embedded.database import node_of
from pyesdb.engine.node.lifecycle.nodes import set_drained
from pyesdb.server.access.rights import Identity
from tests.support.cluster.nodes import NAMES, Nodes
from tests.support.cluster.served import Served, name_homes
from tests.support.contract.remote import RemoteFace
from tests.support.server import tools


class Serving:
    """The servers of three nodes, and their clients."""

    def __init__(self, nodes: Nodes, options: dict[str, Any]) -> None:
        self.nodes = nodes
        nodes.open(**options)
        self._servers = [
            tools.Serving(database, authenticate=lambda _: Identity("test"))
            for database in nodes.databases
        ]
        name_homes(nodes, self._servers)
        self.clients: list[Any] = []
        self._first = crc32(nodes.prefix.encode()) % 3
        for name in "stores", "trash", "drafts":  # tests look at the files of their clients' node
            if not (link := nodes.base / name).is_symlink():
                link.symlink_to(nodes.base / nodes.names[self._first] / name)

    @property
    def url(self) -> str:
        """The address of all nodes. Which one is the first differs from test to test."""
        turn = self._first
        ports = [server.port for server in self._servers]
        return "pyesdb://" + ",".join(f"127.0.0.1:{port}" for port in ports[turn:] + ports[:turn])

    def close(self) -> None:
        for server in self._servers:
            server.close()
        self.nodes.close()


class ServingElsewhere:
    """The servers of five nodes, and the clients of the last one, which has no stores."""

    def __init__(self, nodes: Nodes, options: dict[str, Any]) -> None:
        self._stack = ExitStack()
        self._stack.callback(nodes.close)
        nodes.open(**options)
        for name in nodes.names[3:]:
            set_drained(node_of(nodes.databases[0]), name, drained=True)
        served = Served(nodes, self._stack)
        self.url = served.url(len(nodes.names) - 1)
        self.clients: list[Any] = []

    def close(self) -> None:
        self._stack.close()


_known: dict[Path, Nodes] = {}


class ClusterFace(RemoteFace):
    """Opens a directory as three nodes, which the first client starts and the last one ends.

    A test begins with a copy of a directory that is no node of a cluster. Its stores are empty, so
    stores of the same names are made instead.
    """

    serving: ClassVar[dict[Path, Any]] = {}

    def serve(self, target: Any, options: dict[str, Any]) -> Any:
        return Serving(_nodes(Path(target).resolve()), options)


class ElsewhereFace(ClusterFace):
    """The same through another node, which passes all calls for stores on."""

    serving: ClassVar[dict[Path, Any]] = {}

    def serve(self, target: Any, options: dict[str, Any]) -> Any:
        return ServingElsewhere(_nodes(Path(target).resolve(), "abcde"), options)


def _nodes(path: Path, nodes: str = NAMES) -> Nodes:
    """The nodes of a directory, with the stores that the directory was made with."""
    for former in [former for former in _known if not former.exists()]:
        _known.pop(former).discard()
    marker = path / "pyesdb.json"
    if path in _known and not marker.exists():
        return _known[path]
    names = (
        sorted(found.name for found in (path / "stores").glob("[a-z]*")) if marker.exists() else []
    )
    shutil.rmtree(path, ignore_errors=True)
    made = _known[path] = Nodes(path, nodes)
    made.open()
    for name in names:
        made.databases[0].create_store(name, exist_ok=True)
    made.close()
    return made
