"""Appends to a store with a copy on three nodes, beside UmaDB's server, which is a single one.

All nodes and their log servers run on this machine and share its cores and its disk. An append is
answered when a majority has synced it.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pyesdb
from benchmarks.contestants.nodes import nodes
from benchmarks.contestants.ours import Ours, OursAsync, opened_async
from benchmarks.contestants.peers import jetstream, umadb
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.rounds import Case
from benchmarks.measuring.sides import Opener
from benchmarks.rows.embedded import batches, concurrent_writers

TITLE = "Three nodes"
WRITERS = 64


@contextmanager
def client(folder: Path) -> Iterator[Ours]:
    """The default store of a cluster; all threads share one client."""
    with nodes(folder) as cluster, pyesdb.open(cluster.url) as database:
        yield Ours(database.store())


@contextmanager
def client_async(folder: Path) -> Iterator[OursAsync]:
    """As client, from asyncio."""
    with nodes(folder) as cluster, opened_async(cluster.url) as side:
        yield side


ALONE: dict[str, Opener] = {"pyesdb": client, "umadb": umadb.server}
MANY: dict[str, Opener] = {
    "pyesdb threads": client,
    "pyesdb tasks": client_async,
    "umadb threads": umadb.server,
    "jetstream": jetstream.servers,
}


def run(plan: Plan) -> list[Case]:
    """Appends per second of one caller, and of many."""
    return [
        batches.case_of(plan, 1, ALONE),
        concurrent_writers.case_of(plan, WRITERS, MANY),
    ]
