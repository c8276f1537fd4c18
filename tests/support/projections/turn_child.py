"""A process that projects all stores of the directory `data` into one read model, in turns.

Arguments: the read model, and what the handler does at the last
store's second event: `kill`, `fork-exits`, `fork-returns`, or `nothing`.
"""

import os
import signal
import sys
import warnings
from functools import cache
from math import inf
from typing import Any

import pyesdb
from pyesdb.projections import Projection
from pyesdb.projections.checkpoints.checkpoint import History
from pyesdb.projections.many_stores import model_turn
from pyesdb.projections.many_stores.store_progress import StoreProgress
from pyesdb.projections.many_stores.store_turn import StoreChange
from pyesdb.runtime.concurrency.blocking import finish
from pyesdb.worker.declaration import ProjectionPlan
from pyesdb.worker.projections.runner import ProjectionRunner
from pyesdb.worker.reports.metrics import RunCounters


@cache
def read_history(store: pyesdb.Store) -> History:
    """Once for each store, like a worker that stays connected."""
    info = store.info()
    return History(info.incarnation, info.created.isoformat())


def change_of(store: pyesdb.Store, head: int) -> StoreChange:
    history = read_history(store)
    return StoreChange(store.id, history, head, 0, store.read_all().to_list(), lambda: store)


def main(target: str) -> None:
    warnings.simplefilter("ignore", DeprecationWarning)  # forking with threads
    model_turn.BLOCKED_S = 600  # on a busy machine, waiting for a child must not look like a lock
    seen = Projection("seen")
    seen.owns("seen", store="store")
    seen.setup(lambda tx: tx.execute("CREATE TABLE IF NOT EXISTS seen (store TEXT, position INT)"))

    @seen.on("E")
    def insert(tx: Any, event: pyesdb.RecordedEvent) -> None:
        action = sys.argv[2]  # in a closure, it would count as changed code
        tx.execute(f"INSERT INTO seen VALUES ('{event.store}', {event.position})")
        if (event.store, event.position) != (stores[-1].id, 2) or action == "nothing":
            return
        if action == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if pid := os.fork():
            os.waitpid(pid, 0)
        elif action == "fork-exits":
            sys.exit(0)

    plan = ProjectionPlan("seen", seen, lambda _: target, 0)
    turns = ProjectionRunner(is_async=False, counters=RunCounters(["seen"]))
    with pyesdb.open("data") as db:
        stores = [db.store(store_id) for store_id in db.list_stores(prefix="t-")]
        records = {StoreProgress("seen", store.id): store for store in stores}
        try:
            for head in 1, 3:
                changes = {record: change_of(store, head) for record, store in records.items()}
                results = finish(turns.run(plan, changes, 600))
                assert {(r.error, r.wait_s) for r in results} == {(None, inf)}, results
        finally:
            finish(turns.models.close())


if __name__ == "__main__":
    main(sys.argv[1])
