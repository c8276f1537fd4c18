"""The threads that are reserved for other work do not lower a consumer's `parallel`."""

import threading
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.projections import Projection
from pyesdb.worker import Worker
from pyesdb.worker.scheduling.schedule import count_threads


def add_other_work(worker: Worker, folder: Path, read_models: int, consumers: int) -> None:
    for number in range(read_models):
        projection = Projection(f"rows-{number}")
        projection.on("Placed")(lambda tx, event: None)
        worker.projection(projection, into=folder / f"{number}.db")
    for number in range(consumers):
        worker.consumer(f"other-{number}", select.everything)(lambda store, event: None)


@pytest.mark.parametrize(
    ("parallel", "concurrency", "read_models", "consumers"),
    [(2, 2, 1, 0), (2, 2, 0, 1), (2, 2, 3, 2), (4, 5, 2, 1)],
)
def test_a_consumer_reaches_its_parallel_beside_other_work(
    tmp_path: Path, parallel: int, concurrency: int, read_models: int, consumers: int
) -> None:
    barrier, arrivals = threading.Barrier(parallel, timeout=20), list[int]()
    with pyesdb.open(":memory:") as db:
        worker, store = Worker(db, prefix="t-", concurrency=concurrency), db.create_store("t-1")
        add_other_work(worker, tmp_path, read_models, consumers)
        register = worker.consumer("mails", select.everything, parallel=parallel)
        register(lambda store, event: arrivals.append(barrier.wait()))
        for number in range(parallel):
            store.append(f"order-{number}", NewEvent("Placed"))
        worker.run_until_idle()
    assert sorted(arrivals) == list(range(parallel))


@pytest.mark.parametrize(("parallel", "concurrency"), [(1, 1), (1, 2), (2, 3), (5, 8)])
def test_no_thread_is_added_if_parallel_fits(
    tmp_path: Path, parallel: int, concurrency: int
) -> None:
    worker = Worker(concurrency=concurrency)
    add_other_work(worker, tmp_path, read_models=2, consumers=1)
    worker.consumer("mails", select.everything, parallel=parallel)(lambda store, event: None)
    assert count_threads(worker.plans.values(), concurrency) == concurrency
