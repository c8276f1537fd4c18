"""A released worker projects into the same read model as today's shared transactions."""

import pytest

from pyesdb.projections.checkpoints.table import CREATE_TABLE
from pyesdb.server.access.rights import Identity
from tests.support.projections.fixtures import postgres  # noqa: F401
from tests.support.projections.kits import TABLE, UPSERT
from tests.support.projections.old_tables import add_role
from tests.support.projections.turns import Workers, on, workers  # noqa: F401
from tests.support.server.tools import serving
from tests.support.versions.fixtures import LATEST, Start
from tests.support.waiting import reaches, until

pytestmark = pytest.mark.slow
WORKER = Identity("worker", ("*",), frozenset({"read", "write"}))
RELEASED = """
import threading
from pyesdb.projections import Projection
from pyesdb.worker import Worker
totals, inside, leave = Projection("totals"), threading.Event(), threading.Event()
totals.setup(lambda tx: tx.execute({table!r}))

@totals.on("Counted")
def count(tx, event):
    tx.execute({upsert!r}, dict(stream=event.stream, store=event.store, n=event.json()["n"]))
    inside.set()
    leave.wait(60)

worker = Worker({url!r}, prefix="t-")
worker.projection(totals, into={target!r})
thread = threading.Thread(target=worker.run, daemon=True)
thread.start()
"""


@on("sqlite", "psycopg")
def test_both_releases_fill_one_read_model(start: Start, workers: Workers) -> None:  # noqa: F811
    released, today, kit = start(LATEST), workers.new(), workers.kit
    store_ids, upsert = ["t-a", "t-b", "t-c"], UPSERT
    for name in ("stream", "store", "n") if kit.schema else ():
        upsert = upsert.replace(f":{name}", f"%({name})s")
    today.start(store_ids)
    with serving(kit.db, authenticate=lambda _: WORKER) as server:
        target = str(kit.target)
        released(RELEASED.format(table=TABLE, upsert=upsert, url=server.url(), target=target))
        change = today.append("t-a", 1)
        assert released("inside.wait(60)")
        assert today.run(change)[0].blocked
        released("leave.set()")
        for _ in range(30):
            results = today.run(*[today.append(store_id, 1) for store_id in store_ids])
            assert not any(result.error for result in results if not result.blocked)
        until(lambda: reaches(kit.checkpoint(), [30, 30, 31]))
        assert (
            released("[f.error for f in worker.status().failures if 'locked' not in f.error]") == []
        )
        released("worker.stop(); thread.join()")
    today.finish(*[today.append(store_id, 1) for store_id in store_ids])
    assert kit.totals() == {"t-a": (32, 32), "t-b": (31, 31), "t-c": (31, 31)}


@on("psycopg")
def test_the_table_is_migrated_while_a_released_worker_runs_without_its_columns(
    start: Start,
    workers: Workers,  # noqa: F811
) -> None:
    """That worker's role may not alter the table."""
    released, today, kit = start(LATEST), workers.new(), workers.kit
    upsert = UPSERT
    for name in "stream", "store", "n":
        upsert = upsert.replace(f":{name}", f"%({name})s")
    kit.change(f"{TABLE}; {CREATE_TABLE}")
    target = add_role(kit)

    def project_with_the_release(store_id: str) -> None:
        head = today.append(store_id, 1).head
        kit.projection().wait_for(kit.db.store(store_id), kit.target, head, timeout=60)

    with serving(kit.db, authenticate=lambda _: WORKER) as server:
        released(RELEASED.format(table="SELECT 1", upsert=upsert, url=server.url(), target=target))
        released("leave.set()")
        kit.db.create_store("t-before")
        project_with_the_release("t-before")
        kit.db.create_store("today")
        until(lambda: not today.run(today.change("today"))[0].blocked)
        project_with_the_release("t-before")
        kit.db.create_store("t-after")
        project_with_the_release("t-after")
        assert released("[f.error for f in worker.status().failures]") == []
        released("worker.stop(); thread.join()")
    today.finish(today.append("t-before", 1), today.append("t-after", 1))
    built = dict(kit.rows("SELECT store, built FROM pyesdb_checkpoint"))
    assert built == {"t-before": None, "today": 0, "t-after": 0}
    assert kit.totals() == {"t-before": (3, 3), "t-after": (2, 2)}
