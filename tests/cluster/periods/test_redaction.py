"""A person's address is redacted on three real nodes, while appends continue and a node dies."""

import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

import pyesdb
from pyesdb import Append, NewEvent, select
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.contract.erasing import MARKER, found

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]
ADA = select.payload({"customer.address": MARKER})
MASK: dict[str, Any] = {"data": {"customer.address": "***"}, "reason": "ticket 7"}
DIES_AFTER_ONE_STEP = """
import os, sys, pyesdb.cli
from pyesdb.engine.node import redaction
ids = [redaction.uuid7_bytes()]
redaction.uuid7_bytes = lambda: ids.pop() if ids else os.kill(os.getpid(), 9)
del sys.argv[1:4]
sys.exit(pyesdb.cli.main())
"""


def fill(store: pyesdb.Store, events: int, of_ada: int) -> None:
    def invoice(number: int) -> NewEvent:
        address = f"Street {number}" if number % (events // of_ada) else MARKER
        return NewEvent("Issued", {"customer": {"address": address}, "total": number})

    for batch in range(0, events, 2000):
        store.append_many(
            Append(f"invoices-{start}", map(invoice, range(start, start + 50)))
            for start in range(batch, batch + 2000, 50)
        )


def keep_appending(url: str, stop: threading.Event) -> int:
    """Return the number of acknowledged appends."""
    with pyesdb.open(url, timeout=120) as db:
        count = 0
        while not stop.wait(0.05):
            assert db.store("shop").append("other", NewEvent("Ticked")).version == count
            count += 1
        return count


def files_with_the_address(cluster: Cluster) -> list[str]:
    while True:
        with suppress(FileNotFoundError):  # a file was deleted during the search
            return list(found(cluster.folder))


@pytest.mark.long
@pytest.mark.parametrize(
    ("events", "of_ada", "group"),
    [
        (2000, 100, "own"),
        pytest.param(2000, 100, "shared", marks=pytest.mark.long),
        pytest.param(1_000_000, 1000, "own", marks=pytest.mark.long),
    ],
)
def test_no_file_of_any_node_has_the_address(
    cluster: Cluster, events: int, of_ada: int, group: Any
) -> None:
    doomed = cluster.begin("a", wrapper=[sys.executable, "-c", DIES_AFTER_ONE_STEP])
    for node in doomed, cluster.begin("b"), cluster.begin("c"):
        node.wait_until_ready()
    wait_until_healthy(cluster.url("b"))
    stop, began = threading.Event(), time.monotonic()

    def report(step: str) -> None:
        print(f"{time.monotonic() - began:6.1f} s: {step}", flush=True)

    with pyesdb.open(cluster.url("b"), timeout=120) as db, ThreadPoolExecutor(1) as pool:
        store = db.create_store("shop", allow_redaction=True, raft_group=group, timeout=120)
        fill(store, events, of_ada)
        assert files_with_the_address(cluster)
        report("filled")
        assert store.redact(select.stream("typo"), **MASK).events == 0
        assert (
            store.redact(1, data={"customer.typo": 0}, reason="typo", missing_ok=True).events == 0
        )
        appended = pool.submit(keep_appending, cluster.url("c"), stop)
        try:
            with pyesdb.open(cluster.url("a")) as first, pytest.raises(pyesdb.ConnectionLost):
                first.store("shop").redact(ADA, **MASK)
            assert doomed.process.wait() == -signal.SIGKILL
            report("killed")
            assert 0 < store.redact(ADA, **MASK).events < of_ada
            report("redacted")
            cluster.begin("a").wait_until_ready()
            wait_until_healthy(cluster.url("b"))
            while not (scavenged := store.scavenge(rewrite=True)).erased:
                assert scavenged.kept_by_cluster  # a node is still rewriting its file
                report("scavenged")
            assert not files_with_the_address(cluster)
        finally:
            stop.set()
        report(f"erased, beside {appended.result()} appends")

    def check(name: str) -> list[pyesdb.RecordedEvent]:
        with pyesdb.open(cluster.url(name), timeout=120) as local:
            replica, masked = local.store("shop"), select.payload(MASK["data"])
            redacted = list(
                replica.read_all(select=masked, consistency="linearizable", hidden=True)
            )
            verified = replica.verify()
            assert (verified.ok, verified.events) == (True, events + appended.result())
            return redacted

    with ThreadPoolExecutor(3) as pool:
        on_a, on_b, on_c = pool.map(check, "abc")
    assert on_a == on_b == on_c
    assert [event.json()["total"] for event in on_a] == [*range(0, events, events // of_ada)]
    report("verified")
