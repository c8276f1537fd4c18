"""PyESDB as a cluster: three nodes and their log servers on this machine."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.contestants.peers import jetstream
from pyesdb.cluster.dev import LocalCluster


@contextmanager
def nodes(folder: Path) -> Iterator[LocalCluster]:
    """Start three nodes. They are stopped after."""
    jetstream.check_installed()
    running = LocalCluster(folder / "data")
    try:
        running.start()
        yield running
    finally:
        running.stop()
