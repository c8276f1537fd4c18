"""Three nodes with 20 ms and 100 Mbit/s between them store and send each batch about once."""

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.operations.cluster import describe
from tests.support.chaos.machines import Machines
from tests.support.chaos.nodes import Nodes
from tests.support.cluster.fixtures import program
from tests.support.cluster.network import skip_without_namespaces
from tests.support.cluster.slow_links import Traffic, slow_links
from tests.support.waiting import until

__all__ = ["program"]

pytestmark = [pytest.mark.long, pytest.mark.timed, pytest.mark.timeout(600)]
TENANTS = 16
EVENT_BYTES = 1_000_000
PATIENCE_S = 120
TRANSFERS = 5
"""A batch travels to the leader, and from there to two log servers and two nodes."""
ENTRIES_MAX = 1.2
"""For each batch. Every entry may travel that way once."""
FRAMING = 1.05
"""The headers and acknowledgements of TCP, TLS and NATS."""


@pytest.fixture
def cluster(program: Path, tmp_path: Path) -> Iterator[tuple[Nodes, Traffic]]:
    skip_without_namespaces()
    with Machines("abc") as machines, slow_links(machines, "abc", 0.02, "100mbit") as traffic:
        nodes = Nodes(tmp_path, 3, machines)
        try:
            nodes.start()
            yield nodes, traffic
        finally:
            nodes.stop()


def count_entries(db: pyesdb.Database) -> int:
    return sum(store.last for store in describe(db, "tenant-*").stores)


@pytest.mark.parametrize(("raft_group", "bursts", "events"), [("own", 2, 3), ("shared", 1, 4)])
def test_bursts_of_large_appends_are_not_multiplied(
    cluster: tuple[Nodes, Traffic], raft_group: str, bursts: int, events: int
) -> None:
    """A shared stream must stay below 64 MiB, or the ends of its periods would add entries."""
    nodes, traffic = cluster
    batches = TENANTS * bursts

    def append(store: pyesdb.Store) -> None:
        store.append("scans", [NewEvent("Scan", os.urandom(EVENT_BYTES)) for _ in range(events)])

    with (
        pyesdb.open(nodes.address(1), timeout=PATIENCE_S) as db,
        ThreadPoolExecutor(TENANTS) as pool,
    ):
        stores = [db.create_store(f"tenant-{n}", raft_group=raft_group) for n in range(TENANTS)]
        list(pool.map(lambda store: store.append("orders", NewEvent("Placed")), stores))
        entries_before = count_entries(db)
        bytes_before = traffic.bytes
        for _ in range(bursts):
            list(pool.map(append, stores))
        until(lambda: count_entries(db) - entries_before >= batches)  # the first node may lag
        entries = count_entries(db) - entries_before
        assert {store.version("scans") for store in stores} == {bursts * events - 1}
    transfers = (traffic.bytes - bytes_before) / (batches * events * EVENT_BYTES)
    print(f"{entries} entries for {batches} batches; each byte travelled {transfers:.1f} times")
    assert entries <= ENTRIES_MAX * batches
    assert transfers <= ENTRIES_MAX * TRANSFERS * FRAMING
