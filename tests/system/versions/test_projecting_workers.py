"""A released worker projects into the same read model as today's shared transactions."""

from math import inf

import pytest

from pyesdb.server.access.rights import Identity
from tests.support.projections.fixtures import postgres  # noqa: F401
from tests.support.projections.kits import TABLE, UPSERT
from tests.support.projections.turns import Workers, on, workers  # noqa: F401
from tests.support.server.tools import serving
from tests.support.versions.fixtures import LATEST, Start
from tests.support.waiting import equals, reaches, until

pytestmark = pytest.mark.slow
WORKER = Identity("worker", ("*",), frozenset({"read", "write"}))
RELEASED = """
import threading
from pyesdb.projections import Projection
from pyesdb.worker import Worker
totals, inside, leave = Projection("totals"), threading.Event(), threading.Event()
totals.setup(lambda tx: tx.execute({table!r}))
totals.owns("totals", store="store")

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
    for store_id in store_ids:  # the handlers differ, and only a turn of one store may compare them
        until(lambda: equals(today.run(today.change(store_id))[0].wait_s, inf))  # noqa: B023
    today.finish(*[today.append(store_id, 1) for store_id in store_ids])
    assert kit.totals() == {"t-a": (32, 32), "t-b": (31, 31), "t-c": (31, 31)}
