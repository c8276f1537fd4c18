"""Creates the tenants of `cluster_restarts`, each with an event, a subscription and a row.

A single server creates them, and the cluster takes its directory over. They then sleep, like
tenants that have been idle for ten minutes, but no node has had to wake them first.
"""

import asyncio
import json
import time
from contextlib import suppress
from pathlib import Path

import pyesdb
from benchmarks.contestants.nodes import ReleaseCluster, fetch_page, report
from benchmarks.contestants.served import server_process
from benchmarks.measuring.journey_ledger import BACKLOG_MAX, Order
from benchmarks.rows.worker.journey_callers import Shop
from benchmarks.rows.worker.journey_sides import WORK, Application

_TIMEOUT_S, _REPORT_S, _POLL_S = 600, 30, 0.25


def prepare(application: Application, cluster: ReleaseCluster, count: int) -> dict[str, str]:
    """Fill the first node's directory, unless a run has done so. Return each tenant's stream."""
    folder = application.folder / "single"
    if not (saved := folder / "streams.json").exists():
        folder.mkdir(exist_ok=True)
        # With few open stores, opening a store and stopping the server are cheap.
        prefix = [
            "env",
            f"PYTHONPATH={cluster.source}",
            f"PYESDB_MAX_OPEN_STORES={2 * BACKLOG_MAX}",
        ]
        with server_process(folder, prefix=prefix) as (url, _):
            application.environment["PYTHONPATH"] = str(cluster.source)
            application.start_workers(1, [*WORK, url])
            streams = asyncio.run(_create(url, count))
            application.stop_workers()
        saved.write_text(json.dumps(streams))
    with suppress(FileNotFoundError):
        (folder / "data").rename(cluster.folder / cluster.members[0].name)
    if len(streams := json.loads(saved.read_text())) != count:
        raise ValueError(f"{application.folder} has {len(streams):,} tenants, not {count:,}")
    return streams


async def _create(url: str, count: int) -> dict[str, str]:
    streams, gate, reported_at = dict[str, str](), asyncio.Lock(), time.monotonic()

    async def sign_up(tenant: str) -> Order:
        nonlocal reported_at
        async with gate:  # only one task polls
            await wait_for_worker(shop, BACKLOG_MAX)
        await db.create_store(tenant, exist_ok=True)
        _, streams[tenant], _ = order = await shop.append(tenant)
        if time.monotonic() > reported_at + _REPORT_S:
            reported_at = time.monotonic()
            report(f"{len(streams):,} of {count:,} tenants exist.")
        return order

    async with pyesdb.open_async(url, timeout=120) as db:
        shop = Shop(db, [f"tenant-{number}" for number in range(count)])
        await shop.run(sign_up, 0)
        await wait_for_worker(shop)
        await asyncio.to_thread(shop.ledger.verify, _TIMEOUT_S)
    return streams


async def wait_for_worker(shop: Shop, backlog: int = 1) -> None:
    """Wait until the backlog is smaller. The journey's own polls would slow a busy machine."""
    while shop.ledger.has_backlog(backlog):  # noqa: ASYNC110  (another process does the work)
        await asyncio.sleep(_POLL_S)


def scrape(cluster: ReleaseCluster) -> None:
    """Scrape each node until it has read all stores. One scrape reads for only a few seconds."""
    for node in cluster.nodes:
        before = -1
        while (count := _count_summaries(node.data)) > before:
            before, began = count, time.monotonic()
            if b"pyesdb_stores" not in (page := fetch_page(node, "/metrics") or b""):
                raise RuntimeError(f"the scrape of node {node.name} has failed: {page[:200]!r}")
            took_s = time.monotonic() - began
            report(f"Node {node.name} had {count:,} summaries, and a scrape took {took_s:.1f} s.")


def _count_summaries(data: Path) -> int:
    return sum(1 for _ in data.glob("stores/*/summary"))
