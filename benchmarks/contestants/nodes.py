"""PyESDB as a cluster: three nodes and their log servers on this machine."""

import os
import time
from collections.abc import Callable, Iterator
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
from pyesdb.operations.cluster import describe

_WAIT_MAX_S, _CALL_S, _REPORT_S = 3600, 600, 30


class ReleaseCluster(LocalCluster):
    """A local cluster whose nodes run the code that `source` names at their start."""

    source = CURRENT
    takes_over = False
    """Whether the first node's directory may hold the database of a single server."""

    def _start(self, cluster: Cluster) -> LocalNode:
        wrapper = ["env", f"PYTHONPATH={self.source}"]
        if self.takes_over and cluster.node == self.members[0].name:
            wrapper += ["sh", "-c", 'exec "$@" --take-over', "sh"]
        return LocalNode(cluster, self.folder, wrapper)


@contextmanager
def nodes(folder: Path, source: Path = CURRENT) -> Iterator[ReleaseCluster]:
    """Start three nodes. They are stopped after."""
    jetstream.check_installed()
    running = ReleaseCluster(folder / "data")
    running.source = source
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


def _find_problem(cluster: LocalCluster) -> str:
    for node in cluster.nodes:  # first, because a status compares all replicas
        if fetch_page(node, "/health/ready") is None:
            return f"node {node.name} is not ready, and has {count_replicas(node):,} replicas"
    try:
        with pyesdb.open(cluster.url, timeout=120) as db:
            state = describe(db)
    except pyesdb.Unavailable as error:
        return str(error)
    replicas = [replica for store in state.stores for replica in store.copies]
    parts = state, *state.nodes, *state.stores, *replicas
    problems = [part.problem for part in parts if part.problem]
    return f"{len(problems):,} problems, such as: {problems[0]}" if problems else ""


def wait_until_well(cluster: LocalCluster) -> None:
    """Wait until the status names no problem, so that any one node may stop."""
    reported_at = time.monotonic()

    def is_well() -> bool:
        nonlocal reported_at
        began = time.monotonic()
        if problem := _find_problem(cluster):
            if began > reported_at + _REPORT_S:
                reported_at = began
                report(f"Waiting: {problem}")
            time.sleep(min(time.monotonic() - began, _REPORT_S))  # leaves time for the nodes' work
        return not problem

    wait_until(is_well, "all is well", every_s=1)
