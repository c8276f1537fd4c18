"""Slow effects of one tenant: an outbox with `batch` or `parallel`, and a rebuild with `on_batch`.

The outbox is a worker's consumer on a server. Its broker takes 10 ms a call, and its backlog has
200 streams. A sample lasts from the first call until the worker has stopped and stored its acks.
The rebuild fills one table with a primary key in PostgreSQL, by INSERT or by COPY. Both
projections have `batch=5000`. The server is on a Unix socket, which favours INSERT.
"""

import time
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, cast

import pyesdb
from benchmarks.contestants import served
from benchmarks.contestants.peers import postgres
from benchmarks.measuring.plan import Plan
from benchmarks.measuring.rounds import Case, alternate
from benchmarks.measuring.sides import Missing
from benchmarks.measuring.work import BODIES
from pyesdb import Append, NewEvent, RecordedEvent, select
from pyesdb.projections import Projection
from pyesdb.worker import Worker

TITLE = "Slow effects of one tenant"
OUTBOX, REBUILD = "outbox, 10 ms a call", "rebuild into PostgreSQL"
PLAIN, BATCH, PARALLEL, ON_BATCH = "pyesdb", "pyesdb batch", "pyesdb parallel", "pyesdb on_batch"
CALL_S, STREAMS = 0.01, 200
_OUTBOXES: dict[str, tuple[dict[str, Any], int]] = {
    PLAIN: ({}, 30),
    PARALLEL: ({"parallel": 8}, 300),
    BATCH: ({"batch": 500}, 5_000),
}
"""Each contestant's options, and its events in a quick run."""
_REBUILT_EVENTS = 12_500
_NUMBERS = count()


def _fill(db: pyesdb.Database, store_id: str, events: int) -> pyesdb.Store:
    store = db.create_store(store_id)
    for start in range(0, events, STREAMS):
        numbers = range(min(STREAMS, events - start))
        store.append_many([Append(f"order-{n}", [NewEvent("Placed", BODIES[n])]) for n in numbers])
    return store


def _drain(db: pyesdb.Database, store: pyesdb.Store, options: dict[str, Any], events: int) -> float:
    worker, name = Worker(db, prefix=store.id), f"outbox-{next(_NUMBERS)}"
    starts, sent = list[float](), list[int]()

    def publish(_store: pyesdb.Store, message: Any) -> None:
        starts.append(time.perf_counter())
        time.sleep(CALL_S)
        sent.extend([event.position for event in (message if "batch" in options else [message])])
        if len(sent) >= events:
            worker.stop()

    cast("Any", worker).consumer(name, select.everything, **options)(publish)
    worker.run()
    seconds, info = time.perf_counter() - min(starts), store.subscription_info(name)
    store.remove_subscription(name)
    if sorted(sent) != list(range(1, events + 1)) or info.lag or info.in_flight:
        raise ValueError(f"{len(sent)} of {events} events were sent, and {info} is left")
    return events / seconds


def _outbox(plan: Plan) -> Case:
    with served.serving(plan.folder) as url, pyesdb.open(url) as db:
        measures: dict[str, Callable[[], float]] = {}
        for who, (options, quick_events) in _OUTBOXES.items():
            events = max(2, round(quick_events * plan.effort))
            store = _fill(db, f"{who.replace(' ', '-')}-1", events)
            measures[who] = partial(_drain, db, store, options, events)
        return alternate(Case(OUTBOX, "events/s"), measures, plan.rounds)


def _to_row(event: RecordedEvent) -> tuple[int, str, str]:
    return event.position, event.stream, event.data.decode()


def _empty(tx: Any) -> None:
    tx.execute("TRUNCATE orders")


def _insert(tx: Any, event: RecordedEvent) -> None:
    tx.execute("INSERT INTO orders VALUES (%s, %s, %s)", _to_row(event))


def _copy(tx: Any, events: list[RecordedEvent]) -> None:
    with tx.cursor().copy("COPY orders FROM STDIN") as copy:
        for event in events:
            copy.write_row(_to_row(event))


def _rebuild(projection: Projection, store: pyesdb.Store, connection: Any, events: int) -> float:
    start = time.perf_counter()
    projection.rebuild(store, connection)
    seconds = time.perf_counter() - start
    [rows] = connection.execute("SELECT count(*) FROM orders").fetchone()
    if rows != events:
        raise ValueError(f"the read model has {rows} of {events} rows")
    return events / seconds


def _measure_rebuilds(plan: Plan, connection: Any) -> Case:
    connection.execute("CREATE TABLE orders (position bigint PRIMARY KEY, stream text, data text)")
    events = round(_REBUILT_EVENTS * plan.effort)
    projections = {who: Projection(who, batch=5_000) for who in (PLAIN, ON_BATCH)}
    projections[PLAIN].on("Placed")(_insert)
    projections[ON_BATCH].on_batch("Placed")(_copy)
    with pyesdb.open(plan.folder / "rebuilt") as db:
        store, measures = _fill(db, "tenant", events), dict[str, Callable[[], float]]()
        for who, projection in projections.items():
            projection.reset(_empty)
            measures[who] = partial(_rebuild, projection, store, connection, events)
        return alternate(Case(REBUILD, "events/s"), measures, plan.rounds)


def _rebuilds(plan: Plan) -> Case:
    try:
        with (
            postgres.cluster(plan.folder) as cluster,
            postgres.driver().connect(cluster.connection_text(), autocommit=True) as connection,
        ):
            return _measure_rebuilds(plan, connection)
    except Missing as reason:
        return Case(REBUILD, "events/s", absent=dict.fromkeys((PLAIN, ON_BATCH), str(reason)))


def run(plan: Plan) -> list[Case]:
    """Events per second."""
    return [_outbox(plan), _rebuilds(plan)]
