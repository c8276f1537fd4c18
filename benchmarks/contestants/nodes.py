"""PyESDB as a cluster: three nodes and their log servers on this machine."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pyesdb
from benchmarks.contestants.peers import jetstream
from benchmarks.measuring.releases import CURRENT
from pyesdb.cluster.dev import LocalCluster, LocalNode
from pyesdb.cluster.members import Cluster
from pyesdb.operations.cluster import describe

_WAIT_MAX_S = 1800


class ReleaseCluster(LocalCluster):
    """A local cluster whose nodes run the code that `source` names at their start."""

    source = CURRENT

    def _start(self, cluster: Cluster) -> LocalNode:
        return LocalNode(cluster, self.folder, ["env", f"PYTHONPATH={self.source}"])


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


def wait_until_well(cluster: LocalCluster) -> None:
    """Wait until the status names no problem, so that any one node may stop."""

    def is_well() -> bool:
        with pyesdb.open(cluster.url, timeout=120) as db:
            state = describe(db)
        replicas = [replica for store in state.stores for replica in store.copies]
        return not any(part.problem for part in (state, *state.nodes, *state.stores, *replicas))

    wait_until(is_well, "all is well", every_s=3)
