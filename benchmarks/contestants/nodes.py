"""PyESDB as a cluster: three nodes and their log servers on this machine."""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlsplit

import pyesdb
from benchmarks.contestants.peers import jetstream
from benchmarks.measuring.releases import CURRENT
from pyesdb.cluster.dev import LocalCluster, LocalNode
from pyesdb.cluster.members import Cluster

_WAIT_MAX_S = 3600
_CALL_S = 600


class ReleaseCluster(LocalCluster):
    """A local cluster whose nodes run the code that `source` names at their start."""

    source = CURRENT
    takes_over = False
    """Whether the first node's directory may hold the database of a single server."""
    descriptors: int | None = None
    """A lower limit on the open files of each node."""
    prefix: Sequence[str] = ()
    """A command that runs each node."""

    def _start(self, cluster: Cluster) -> LocalNode:
        wrapper = ["env", f"PYTHONPATH={self.source}"]
        if self.descriptors:
            wrapper += ["prlimit", f"--nofile={self.descriptors}"]
        if self.takes_over and cluster.node == self.members[0].name:
            wrapper += ["sh", "-c", 'exec "$@" --take-over', "sh"]
        return LocalNode(cluster, self.folder, [*wrapper, *self.prefix])


@contextmanager
def nodes(
    folder: Path, source: Path = CURRENT, descriptors: int | None = None, prefix: Sequence[str] = ()
) -> Iterator[ReleaseCluster]:
    """Start three nodes. They are stopped after."""
    jetstream.check_installed()
    running = ReleaseCluster(folder / "data")
    running.source = source
    running.descriptors = descriptors
    running.prefix = prefix
    try:
        running.start()
        yield running
    finally:
        running.stop()


def wait_until(is_reached: Callable[[], bool], state: str, every_s: float = 0.5) -> None:
    """Wait for a state of a cluster, which may be unavailable meanwhile. Raises TimeoutError."""
    deadline = time.monotonic() + _WAIT_MAX_S
    while time.monotonic() < deadline:
        with suppress(pyesdb.Unavailable):
            if is_reached():
                return
        time.sleep(every_s)
    raise TimeoutError(f"waited {_WAIT_MAX_S} s in vain until {state}")


def report(progress: str) -> None:
    """Print a line with the time of day, by which the nodes' logs can be searched."""
    print(time.strftime("%H:%M:%S"), progress, flush=True)


def fetch_page(node: LocalNode, path: str) -> bytes | None:
    """Return a page of a node, or None if its status is not 200."""
    secret = (node.data.parent / "secret").read_text("utf-8")
    with closing(HTTPConnection(urlsplit(node.url).netloc, timeout=_CALL_S)) as http:
        http.request("GET", path, headers={"Authorization": f"Bearer {secret}"})
        response = http.getresponse()
        return response.read() if response.status == HTTPStatus.OK else None


def count_replicas(node: LocalNode) -> int:
    """Count the folders of a node's stores. Unlike a request, this does not slow the node."""
    return sum(not name.startswith(".") for name in os.listdir(node.data / "stores"))
