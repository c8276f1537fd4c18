"""Step 11: a stream is deleted by mistake, and comes back from the continuous backup."""

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.cli.demo.report import Step
from pyesdb.cli.demo.shared import DemoRun, Stopwatch
from pyesdb.cli.demo.source import store_id
from pyesdb.engine.shipping.objects import load_zstd
from pyesdb.model.durations import to_datetime
from pyesdb.runtime.telemetry.clock import now_us

TITLE = "Delete a stream by mistake, and get it back from the continuous backup"
CALL = 'operations.restore_store(db, store.id, at=before_the_mistake, as_="before", frozen=True)'


def undo_a_deletion(run: DemoRun) -> Step:
    """Run the step on a copy of one airline, so that --data never refers to a temporary bucket."""
    try:
        load_zstd()
    except pyesdb.InvalidConfig as error:
        return Step(TITLE, f"Skipped. {error}", CALL, data={"skipped": True})
    carriers = [code for code in run.airline_codes if store_id(code) != run.removed]
    if not carriers:
        return Step(TITLE, "Skipped. No airline is left.", CALL, data={"skipped": True})
    carriers.sort(key=lambda code: run.counted[code].types.total())
    carrier = carriers[len(carriers) // 3]  # a small airline keeps the step short
    [(stream, count)] = run.counted[carrier].streams.most_common(1)
    copy, bucket = run.scratch / "airline.backup", (run.scratch / "bucket").as_uri()
    run.db.backup_store(store_id(carrier), copy)

    with pyesdb.open(run.scratch / "backed-up") as db:
        store = db.restore_backup(copy)
        operations.ship(db, bucket)
        before_the_mistake = to_datetime(now_us())
        store.delete_stream(stream)
        operations.ship(db, bucket)
        erased = store.scavenge().events

        watch = Stopwatch()
        operations.restore_store(db, store.id, at=before_the_mistake, as_="before", frozen=True)
        store.append(stream, [_to_new_event(event) for event in db.store("before").read(stream)])
        seconds, recovered = watch.seconds, _read_contents(store, stream)

    is_intact = erased == count and recovered == _read_contents(run.store(carrier), stream)
    return Step(
        TITLE,
        f"{stream}: {erased:,} events deleted and scavenged, {len(recovered):,} back in "
        f"{seconds:.2f} s",
        CALL,
        [f"a copy of {store.id}, restored to {before_the_mistake:%H:%M:%S.%f}Z from file://"],
        {"skipped": False, "erased": erased, "recovered": len(recovered), "seconds": seconds},
        "" if is_intact else f"{stream} does not have its {count:,} original events",
    )


def _to_new_event(event: pyesdb.RecordedEvent) -> NewEvent:
    return NewEvent(event.type, event.json(), tags=event.tags, time=event.time)


def _read_contents(store: pyesdb.Store, stream: str) -> list[object]:
    return [(event.type, event.json(), event.tags, event.time) for event in store.read(stream)]
