"""The periodic tasks of a cluster's node, beside more and more sleeping or sharing stores."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.admin import take_over
from pyesdb.cluster.join import join
from pyesdb.cluster.members import cluster_of
from pyesdb.cluster.upkeep import replica_scrubbing, sleeping
from pyesdb.cluster.upkeep.truncation import LogTruncator
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.replicas.files import read_progress
from tests.support.cluster.fixtures import SECRET, program, three
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.tenants import Tenants
from tests.support.growth import Row, at_two_sizes
from tests.support.waiting import until

__all__ = ["program"]
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("program")]

ONLY_OPENS = "steps", "statements", "lines"


def node_with_sleeping_stores(folder: Path, size: int) -> Iterator[Any]:
    """A cluster of one node, which has the same tasks as any other node."""
    with pyesdb.open(folder) as db:
        for number in range(size):
            db.create_store(f"tenant-{number}").append("s", NewEvent("E"))
    cluster = cluster_of("shop", "a", three()[:1], SECRET)
    cluster.take_over = True
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(take_over, "STREAMS_MAX", 0)
        patch.setattr(replica_scrubbing, "PAUSE_S", 0)
        for name in "CALM_S", "SWEEP_S":  # so that each run is a whole round
            patch.setattr(sleeping, name, 0)
        with join(cluster, folder) as joined:
            node: Any = node_of(joined.database)
            node.start_periodic_tasks()
            until(lambda: len(node.reconciler._reconciled) > size)
            yield joined


def nodes_with_sharing_stores(folder: Path, size: int) -> Iterator[Tenants]:
    with ExitStack() as stack:
        nodes = Nodes(folder)
        stack.callback(nodes.discard)
        nodes.open()
        tenants = Tenants(nodes, [f"tenant-{number}" for number in range(size)])
        until(lambda: all(len(tenants.node(n).reconciler._settled) == size for n in range(3)))
        yield tenants


single_nodes = at_two_sizes(node_with_sleeping_stores, 4)
clusters = at_two_sizes(nodes_with_sharing_stores, 3)


def get_tasks(joined: Any) -> dict[str, Any]:
    return node_of(joined.database).periodic_tasks._tasks


def task(name: str, **options: Any) -> Row:
    return Row(name, lambda joined: get_tasks(joined)[name].function(), **options)


def answer_roll_call(joined: Any) -> None:
    node = node_of(joined.database)
    for record in node.catalog.with_prefix("tenant-"):
        assert read_progress(node, record.store_id, record.incarnation).entry


def truncate(tenants: Tenants) -> None:
    cluster, nodes = cluster_of("shop", "a", three(), SECRET), tenants.nodes
    LogTruncator(cluster, tenants.logs, nodes, nodes.databases[0]).truncate()  # type: ignore[arg-type]


TASKS = (
    "age", "balance logs", "clock", "compare nodes", "compare replicas", "disk", "erasure",
    "health", "idle", "lingering", "log scrubbing", "long calls", "lost logs", "members",
    "move logs", "overview", "ready streams", "refresh", "resize", "scrubbing", "sleeping", "trash",
    "trash replicas", "truncation", "vanished", "zones",
)  # fmt: skip
"""The daily passes of the two scrubbing tasks, which read everything, are their first runs."""
SLEEPING_ROWS = [
    *map(task, TASKS),
    task("file states", grows="one file has the states of all replicas; it runs once a minute"),
    Row("the opens of a roll call", answer_roll_call, ignores=ONLY_OPENS),
    Row("the opens of a status", lambda joined: joined.overview.describe("*"), ignores=ONLY_OPENS),
]
SHARING_ROWS = [
    Row("sleeping", lambda tenants: tenants.nodes.sleeping[0].run()),
    Row("vanished", lambda tenants: tenants.upkeep().run()),
    Row("truncation", truncate),
]


@pytest.mark.parametrize("row", SLEEPING_ROWS, ids=str)
def test_work_does_not_grow_with_the_sleeping_stores(row: Row, single_nodes: Any) -> None:
    row.check(single_nodes)


def test_each_task_of_a_node_has_a_row(single_nodes: Any) -> None:
    for joined in single_nodes.values():
        assert get_tasks(joined).keys() - {row.name for row in SLEEPING_ROWS} == set()


@pytest.mark.parametrize("row", SHARING_ROWS, ids=str)
def test_work_does_not_grow_with_the_sharing_stores(row: Row, clusters: Any) -> None:
    row.check(clusters)
