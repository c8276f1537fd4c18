"""Fetches summaries, and runs a worker until its scan has ended."""

from typing import Any

from pyesdb.api.sync.database import backend_of
from pyesdb.embedded.database import node_of
from pyesdb.model.calls.administration import SummarizeStores
from pyesdb.model.calls.store_summaries import StoreSummary
from tests.support.waiting import until
from tests.support.worker.harness import Harness


def summarize(db: Any, *store_ids: str, only_own: bool = False) -> dict[str, StoreSummary]:
    return backend_of(db).administer(SummarizeStores(store_ids, only_own))


def close_stores(db: Any) -> None:
    """Close the files of all stores, as a server does when they are idle."""
    node = node_of(db)
    node.use_summaries()
    until(lambda: all(map(node.open_stores.close, node.open_stores.all())))


def is_quiet(worker: Any) -> bool:
    return worker.status().ready and not worker.status().busy


def run_until_quiet(rig: Harness, worker: Any) -> Any:
    """Return the worker's status at the end of its scan."""
    with rig.running(worker):
        rig.until(lambda: is_quiet(worker))
        return worker.status()
