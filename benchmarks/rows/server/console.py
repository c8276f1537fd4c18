"""How long the pages of the console take: with many stores, a long stream, and large events.

A sample is the time from the request to the last byte of the page, over loopback.
"""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from statistics import median

import pyesdb
from benchmarks.contestants.http_client import HttpClient
from benchmarks.contestants.served import server_process
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.rounds import Case, alternate
from benchmarks.measuring.work import BODIES, EVENTS_PER_STREAM, kind
from pyesdb import Append, NewEvent, operations, select
from pyesdb.model.limits import EVENT_BYTES_MAX

TITLE = "The console"
SLOWEST, FIRST = "the slowest page", "the first page after a start"
WHO = "pyesdb"
BATCH, PARKED = 1000, 60
SAMPLED_MAX_S = 1800.0
PAGES = {
    "stores": "/",
    "stores, filtered and sorted": "/?q=tenant&sort=lag&period=24h",
    "subscriptions": "/subscriptions",
    "go to": "/go?q=tenant-0&store=streams",
    "audit": "/audit",
    "trash": "/trash",
    "access": "/access",
    "server": "/server",
    "API reference": "/reference",
    "events of a long stream": "/stores/stream?event=1",
    "events, filtered by type": "/stores/stream?q=type:OrderPaid",
    "events, filtered without an index or a match": "/stores/stream?q=data.currency:none",
    "events, filtered by a prefix of all streams": "/stores/streams?q=stream:order-*",
    "a long stream": "/stores/stream/stream?name=order",
    "a long stream, filtered": "/stores/stream/stream?name=order&q=Paid",
    "an event with its causes": "/stores/stream/event?position=5000",
    "streams": "/stores/streams/streams",
    "subscriptions of a store": "/stores/stream/subscriptions",
    "a subscription": "/stores/stream/subscription?name=mail",
    "snapshots": "/stores/large/snapshots",
    "SQL": "/stores/stream/sql",
    "settings": "/stores/stream/settings",
    "events of 1 MiB": "/stores/large?event=1",
    "a stream of events of 1 MiB": "/stores/large/stream?name=order&event=1",
    "an event of 1 MiB": "/stores/large/event?position=1",
    "parked events of 1 MiB": "/stores/large/subscription?name=mail&event=1",
    "a snapshot of 1 MiB": "/stores/large/snapshot?source=orders&stream=order",
}


def _tenant(db: pyesdb.Database, number: int) -> None:
    store = db.create_store(f"tenant-{number:05}")
    store.append("order", NewEvent(kind(0), BODIES[0]))
    store.save_subscription("mail", select.everything)


def _order() -> list[NewEvent]:
    return [NewEvent(kind(version)) for version in range(EVENTS_PER_STREAM)]


def _park(store: pyesdb.Store) -> None:
    store.save_subscription("mail", select.everything, order="none")
    with store.consume("mail") as consumer:
        for number in range(PARKED):
            consumer.nack(next(consumer), "park", reason=f"reason {number % 3}")


def fill(data: Path, plan: Plan) -> str:
    """Create the stores, and return the token of an administrator."""
    with pyesdb.open(data, durability="os") as db, ThreadPoolExecutor(4) as pool:
        list(pool.map(partial(_tenant, db), range(plan.stores)))
        stream, streams, large = map(db.create_store, ("stream", "streams", "large"))
        for start in range(0, plan.events, BATCH):
            stream.append("order", [NewEvent(kind(n), BODIES[n]) for n in range(BATCH)])
            numbers = range(start, start + BATCH, EVENTS_PER_STREAM)
            streams.append_many([Append(f"order-{number}", _order()) for number in numbers])
        orders = {"orders": [BODIES[0]] * (EVENT_BYTES_MAX // 258)}
        for _ in range(PARKED):
            large.append("order", NewEvent(kind(0), orders))
        large.record_snapshot("orders", "order", 0, orders)
        _park(stream)
        _park(large)
        return operations.add_token(db, "benchmark", stores=["*"], may=["admin"])


@contextmanager
def _browser(folder: Path, token: str) -> Iterator[HttpClient]:
    with (
        server_process(folder) as (url, _),
        closing(HttpClient(url.replace("://", f"://{token}@"), "")) as client,
    ):
        yield client


def _time_ms(client: HttpClient, address: str) -> float:
    start = time.perf_counter()
    page = client.page(address)
    elapsed = time.perf_counter() - start
    if b'class="error" role="alert">' in page:
        raise ValueError(f"{address} shows an error")
    return elapsed * 1000


def _wait_until_sampled(client: HttpClient) -> None:
    """Wait until the server has read every store once, so that the lists have their full size."""
    end = time.monotonic() + SAMPLED_MAX_S
    while b"has not read yet" in client.page("/"):
        if time.monotonic() > end:
            raise TimeoutError(f"the server has not read all stores after {SAMPLED_MAX_S} s")
        time.sleep(1)


def run(plan: Plan) -> list[Case]:
    """Milliseconds; less is better."""
    token, first = fill(plan.folder / "data", plan), list[float]()
    with _browser(plan.folder, token) as client:
        _wait_until_sampled(client)
        pages = [
            alternate(Case(name, "ms"), {WHO: partial(_time_ms, client, address)}, plan.rounds)
            for name, address in PAGES.items()
        ]
    for _ in range(plan.rounds):
        with _browser(plan.folder, token) as client:
            first.append(_time_ms(client, "/"))
    worst = next((page for page in pages if page.absent), None)
    worst = worst or max(pages, key=lambda page: median(page.samples[WHO]))
    slowest = Case(SLOWEST, "ms", worst.samples, worst.absent)
    return [slowest, Case(FIRST, "ms", {WHO: first}), *pages]
