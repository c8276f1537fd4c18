"""Step 11: a stream is moved by mistake, and its store and read model are set back."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.cli.demo.airline_delays import projection
from pyesdb.cli.demo.report import Step
from pyesdb.cli.demo.shared import DemoRun, Stopwatch
from pyesdb.cli.demo.source import store_id
from pyesdb.model.durations import to_datetime
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.worker import Worker

TITLE = "Move a stream by mistake, and set the store back with its read model"
CALL = "operations.restore_store(db, store.id, at=before_the_mistake, replace=True)"
_TIMEOUT_S = 600


def set_a_store_back(run: DemoRun) -> Step:
    """Run the step on a copy of one airline, so that --data never refers to a temporary bucket."""
    carriers = [code for code in run.airline_codes if store_id(code) != run.removed]
    if not carriers:
        return Step(TITLE, "Skipped. No airline is left.", CALL, data={"skipped": True})
    carriers.sort(key=lambda code: run.counted[code].types.total())
    carrier = carriers[len(carriers) // 3]  # a small airline keeps the step short
    [(stream, count)] = run.counted[carrier].streams.most_common(1)
    copy, bucket = run.scratch / "airline.backup", (run.scratch / "bucket").as_uri()
    run.db.backup_store(store_id(carrier), copy)

    read_model = run.scratch / "airline-delays.db"
    worker = Worker(prefix=store_id(carrier))
    worker.projection(projection, into=read_model)

    with pyesdb.open(run.scratch / "backed-up") as db:
        store = db.restore_backup(copy)
        operations.ship(db, bucket)
        right = _project(worker, db, read_model)
        before_the_mistake = to_datetime(now_us())
        store.append(f"{stream}-moved", [_to_new_event(event) for event in store.read(stream)])
        wrong = _project(worker, db, read_model)
        store.delete_stream(stream)
        operations.ship(db, bucket)
        erased = store.scavenge().events

        watch = Stopwatch()
        operations.restore_store(db, store.id, at=before_the_mistake, replace=True)
        restored = _project(worker, db, read_model)
        seconds = watch.seconds
        recovered = _read_contents(db.store(store.id), stream)

    mismatch = ""
    if erased != count or recovered != _read_contents(run.store(carrier), stream):
        mismatch = f"{stream} does not have its {count:,} original events"
    elif restored != right:
        mismatch = "the read model does not have its earlier rows"
    arrivals = [sum(row[0] for row in rows) for rows in (right, wrong, restored)]
    return Step(
        TITLE,
        f"{stream}: {erased:,} events deleted and scavenged, {len(recovered):,} back in "
        f"{seconds:.2f} s",
        CALL,
        [
            f"a copy of {store.id}, set back to {before_the_mistake:%H:%M:%S.%f}Z from file://",
            "arrivals in its read model: {:,} before, {:,} after the mistake, {:,} now".format(
                *arrivals
            ),
        ],
        {
            "skipped": False,
            "erased": erased,
            "recovered": len(recovered),
            "arrivals": arrivals,
            "seconds": seconds,
        },
        mismatch,
    )


def _project(worker: Worker, db: pyesdb.Database, read_model: Path) -> list[tuple[int, int, str]]:
    """Let the worker catch up, and return the rows. It rebuilds a store that was set back."""
    worker.run_until_idle(db, timeout=_TIMEOUT_S)
    with closing(sqlite3.connect(read_model)) as connection:
        query = "SELECT arrivals, minutes, destination FROM delays ORDER BY destination"
        return connection.execute(query).fetchall()


def _to_new_event(event: pyesdb.RecordedEvent) -> NewEvent:
    return NewEvent(event.type, event.json(), tags=event.tags, time=event.time)


def _read_contents(store: pyesdb.Store, stream: str) -> list[object]:
    return [(event.type, event.json(), event.tags, event.time) for event in store.read(stream)]
