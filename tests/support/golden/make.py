"""Writes format-N.tar.xz, format-N.json and the archive of `files`: once per format, by no test.

    make golden

Refuses to replace what is there: files written by a landed version stay as they are. It needs
Linux.
"""

import json
import shutil
import tarfile
import tempfile
from collections.abc import Generator
from contextlib import chdir, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import UUID

from msgspec.structs import replace
from opentelemetry import trace

import pyesdb
from pyesdb import Append, NewEvent, operations, select
from pyesdb.api import appending, requests
from pyesdb.embedded.database import node_of
from pyesdb.engine.machine import transaction
from pyesdb.engine.machine.deduplication import PRUNE_EVERY
from pyesdb.engine.machine.indexes import FEW
from pyesdb.engine.node import directory
from pyesdb.engine.node.catalog import actor
from pyesdb.engine.shipping import lineage
from pyesdb.engine.sqlite import files
from pyesdb.model.commands import (
    Barrier,
    ClaimNew,
    EventKeys,
    QueueSkipped,
    event_key,
    with_digest,
    with_keys,
)
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.raw_ids import has_mark, with_mark
from pyesdb.model.subscriptions import GENERATION
from pyesdb.model.ticks import ScheduledTick, append_tick, to_series
from pyesdb.runtime.telemetry.clock import set_source
from tests.support.golden.files import add_people, erase_ada, write_archive
from tests.support.golden.look import (
    EFFECTS,
    FEED,
    HERE,
    continued,
    look,
    records_of_format_6,
    records_of_format_7,
)

SECOND = 1_000_000_000
START = int(datetime(2026, 1, 1, tzinfo=UTC).timestamp()) * SECOND
WORK = Path("/proc/self/cwd")
"""The temporary folder. Fixtures contain URLs of buckets, which must not name a real folder."""
SOURCE_URL = (WORK / "source-bucket").as_uri()


@contextmanager
def working_folder() -> Generator[None]:
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        yield


class Clock:
    """A second later with each question."""

    def __init__(self) -> None:
        self.now = START

    def __call__(self) -> int:
        self.now += SECOND
        return self.now


def numbered(first: int, *types: str, **more: object) -> list[NewEvent]:
    return [
        NewEvent(kind, {"n": first + n, "text": "Zürich"}, id=UUID(int=first + n), **more)  # type: ignore[arg-type]
        for n, kind in enumerate(types)
    ]


def fill(store: pyesdb.Store) -> None:
    """A little of everything that a store file can hold."""
    store.append("order-1", numbered(1, "Placed", "Paid", "Sent", tags=["customer-1", "eu"]))
    store.append(
        "order-2",
        numbered(10, "Placed", tags=["customer-2"]),
        expected=pyesdb.StreamState.NO_STREAM,
    )
    store.append(None, numbered(20, "Noted", "Noted", tags=["customer-1"]))
    store.append(
        "order-2",
        NewEvent(
            "Scanned", b"\x00\xff", id=UUID(int=30), content_type="image/png",
            metadata={"correlation_id": "c", "schema_version": 2},
            time=datetime(1999, 12, 31, 23, 59, 59, 999999, UTC),
        ),
        expected=0,
    )  # fmt: skip
    store.append_many(
        [
            Append("order-1", numbered(40, "Closed")),
            Append("order-3", numbered(41, "Placed", "Lost")),
        ],
        command_id=UUID(int=1000),
        tracking=("feed", 17),
    )
    store.append("gone", numbered(50, "A", "B"))
    store.delete_stream("gone")
    store.append("never-again", numbered(60, "A"))
    store.tombstone_stream("never-again")
    store.append("log", numbered(70, "L", "L", "L", "L", "L"))
    store.set_stream_metadata("log", max_count=3, max_age=10_000_000.0, custom={"owner": "ops"})
    store.truncate_stream("order-1", before_version=1)
    store.scavenge()
    store.append("log", numbered(80, "L"))
    store.append("gone", numbered(90, "C"))
    store.truncate_stream("order-3", before_version=1)
    store.record_snapshot("order", "order-1", 2, {"state": "sent"}, {"by": "golden"})
    store.record_snapshot("order", "order-1", 3, {"state": "closed"})
    condition = pyesdb.AppendCondition(select.tags("customer-1", "eu"), after=0)
    try:
        store.append(
            "order-4", numbered(95, "Placed"), condition=condition, command_id=UUID(int=1001)
        )
    except pyesdb.ConditionFailed:
        return
    raise AssertionError("the condition must fail")


def consume(db: pyesdb.Database, store: pyesdb.Store) -> None:
    """Deliveries in each state, an index of payloads, and a call that a frozen store refused."""
    store.save_subscription("kept", select.event_type("Placed", "L"), ack_timeout=3600)
    with store.consume("kept", hidden=True) as consumer:
        consumer.ack(consumer.get(30))
        consumer.nack(consumer.get(30), "park", reason="broken")
        consumer.nack(consumer.get(30), "retry", reason="busy", delay=86400)
    db.freeze_store("rich")
    try:
        store.append("order-1", numbered(99, "Late"), command_id=UUID(int=1002))
    except pyesdb.StoreFrozen:
        db.thaw_store("rich")
        return
    raise AssertionError("the store must be frozen")


def extend(store: pyesdb.Store) -> None:
    """What format 3 has added. The last events have not entered the large indexes yet."""
    store.set_stream_metadata("unused", max_count=5, custom={"owner": "ops"}, missing_ok=True)
    store.tombstone_stream("reserved", missing_ok=True)
    store.append_many([Append("moved", numbered(100, "A", "B"), first_version=40)])
    store.save_subscription("later", select.stream("order-2"), custom={"team": "billing"})
    with store.consume("later") as consumer:
        consumer.defer(consumer.get(30), until=timedelta(days=2))
    store.append("moved", numbered(110, "C", tags=["customer-1"]), command_id=UUID(int=1003))


def append_keyed(store: pyesdb.Store, *numbers: int) -> pyesdb.AppendManyResult:
    """Append as a server does for CloudEvents, which it recognizes one by one."""
    events = [NewEvent("Sensed", {"n": n}, id=UUID(int=200 + n)) for n in numbers]
    keys = EventKeys("cloudevents", [event_key("sensor", str(n), "Sensed") for n in numbers])
    command = appending.append_many(store._place, [Append("keyed", events)], None, None, None)
    command = with_keys(command, keys)
    return appending.to_result(command, store._submit(command), store._binding.last.token())


def revise(store: pyesdb.Store) -> None:
    """What format 4 has added to a store. The redacted bytes are not scavenged yet."""
    fill(store)
    store.append("reminded", numbered(120, "A", "Reminded", "A", "A"))
    store.save_subscription("first", select.event_type("Reminded"), ack_timeout=3600)
    with store.consume("first") as consumer:
        consumer.defer(consumer.get(30), until=timedelta(days=2))
    store.save_subscription("second", select.stream("reminded"), replaces="first", ack_timeout=3600)
    store.truncate_stream("reminded", before_version=3)
    store.scavenge()
    append_keyed(store, 1, 2)
    with trace.use_span(trace.NonRecordingSpan(trace.SpanContext(0xAB, 0xCD, is_remote=True))):
        store.append("traced", numbered(130, "A", "B"), command_id=UUID(int=1004))
    store.record_snapshot("note", "traced", 1, {"text": "Zürich"})
    store.redact(select.stream("traced"), data={"text": None}, reason="golden")


def append_with_context(db: pyesdb.Database, store_id: str, user: str) -> pyesdb.AppendResult:
    """Append with the metadata of a handle and a tracestate, which both name the user."""
    state = trace.TraceState([("user", user)])
    context = trace.SpanContext(0xAB, 0xCD, is_remote=True, trace_state=state)
    with trace.use_span(trace.NonRecordingSpan(context)):
        return db.store(store_id, metadata={"user": user}).append(
            "signed", numbered(140, "A", metadata={"own": 1}), expected=pyesdb.StreamState.NO_STREAM
        )


def hide(store: pyesdb.Store) -> None:
    """Leave a recovered stream, and a deletion and a truncation that can still be undone."""
    store.append("undone", numbered(150, "A", "B"))
    store.delete_stream("undone")
    store.recover_stream("undone")
    store.append("deleted", numbered(160, "A", "B"))
    store.record_snapshot("early", "deleted", 1, {})
    store.save_subscription("deadline", select.stream("deleted"))
    with store.consume("deadline") as consumer:
        consumer.defer(consumer.get(30), until=timedelta(days=2))
    store.delete_stream("deleted")
    store.remove_subscription("deadline")
    store.append("truncated", numbered(170, "A", "B", "C"))
    store.record_snapshot("early", "truncated", 2, {})
    store.truncate_stream("truncated", before_version=2)
    store.record_snapshot("late", "truncated", 2, {})


def feed(db: pyesdb.Database, store: pyesdb.Store) -> None:
    """Claim as a worker's feed does, before and after its subscription gains an event type."""

    def claim(generation: int, *acks: int) -> None:
        number = 1 + generation * GENERATION
        command = with_digest(ClaimNew, uuid7_bytes(), number, 0, FEED, 10, True, acks)
        node_of(db).runtime(store.id).submit(command, 60)

    head = store.stats().position
    store.save_subscription("fed", select.event_type("Old"), after=head, ack_timeout=3600)
    store.append("mail", numbered(180, "Old", "New", "Old"))
    claim(0)
    store._submit(requests.widen_subscription("fed", select.event_type("Old", "New")))
    store.append("mail", numbered(190, "New"))
    claim(1, head + 1)
    info = store.subscription_info("fed")
    assert (info.position, info.in_flight) == (head + 4, 2), info


def add_recovered_store(db: pyesdb.Database) -> None:
    """What format 5 has added to a store."""
    store = db.create_store("recovered", record_traceparent=True)
    fill(store)
    feed(db, store)
    append_with_context(db, store.id, "ada")
    hide(store)


def fill_aged(store: pyesdb.Store) -> None:
    """What format 6 has added: a kept `created`, removed types, and a count of deadlines."""
    for number, days in enumerate((400, 200, 20)):
        created = datetime.fromtimestamp(START // SECOND, UTC) - timedelta(days=days)
        store.append_many(
            [
                Append("store-limit", numbered(400 + number, "Aged"), created=created),
                Append("own-limit", numbered(410 + number, "Aged"), created=created),
            ]
        )
    fill(store)
    store.append("deadlines", numbered(500, *["Due"] * (FEW + 1)))
    store.save_subscription("deadlines", select.stream("deadlines"), ack_timeout=3600)
    with store.consume("deadlines") as consumer:
        for _ in range(FEW + 1):
            consumer.defer(consumer.get(30), until=timedelta(days=2))


def skip_snapshot(store: pyesdb.Store) -> None:
    """Send a decider's snapshot after its stream was deleted and revived. Version 6 skips it."""
    loaded_at = store.append("revived", numbered(420, "A")).position
    store.delete_stream("revived")
    store.append("revived", numbered(421, "B"))
    command = requests.record_snapshot("decider", "revived", 0, {}, None)
    store._submit(replace(command, loaded_at=loaded_at))
    assert not list(store.list_snapshots(stream="revived"))


def expire(db: pyesdb.Database, store: pyesdb.Store) -> None:
    """Apply a store's and a stream's `max_age`, which format 6 tracks in different records."""
    db.update_store(store.id, max_age=timedelta(days=300))
    store.set_stream_metadata("own-limit", max_age=timedelta(days=100))
    node_of(db).runtime(store.id).expiry.check()
    assert [store.stream_info(name).count for name in ("store-limit", "own-limit")] == [2, 1]
    records = records_of_format_6(db)
    assert all(records.values()), records


def add_effects(store: pyesdb.Store) -> None:
    """What format 7 has added: marked events, and the beginning of a deleted stream."""
    paid = NewEvent("Paid")
    store.append("paid", paid, command_id=EFFECTS["kept"])
    store.append_many(
        [Append("paid", [paid]), Append("erased", [paid])], command_id=EFFECTS["split"]
    )
    store.append("erased", paid, command_id=EFFECTS["erased"])
    store.append("begun", numbered(600, "A"))
    store.delete_stream("begun")
    store.append("begun", numbered(601, "B", "C"))
    store.truncate_stream("begun", before_version=2)


def keep_effects(db: pyesdb.Database, store: pyesdb.Store) -> None:
    """Prune the records of the effects, which must be older than `dedup_window` by then."""
    for number in range(PRUNE_EVERY):
        store._submit(with_digest(Barrier, (10_000 + number).to_bytes(16)))
    assert len(records_of_format_7(db)["effects"]) == 3
    store.delete_stream("erased")
    store.scavenge()
    assert len(records_of_format_7(db)["effects"]) == 2


def stop_marks(db: pyesdb.Database, store: pyesdb.Store) -> None:
    """Claim as a consumer of 0.6.0 does, and then as a newer one."""
    store.save_subscription("old", select.stream("never"))
    store._submit(with_digest(ClaimNew, uuid7_bytes(), 1, 0, FEED, 10, True, ()))
    store.append("paid", NewEvent("Paid"), command_id=EFFECTS["unmarked"])
    store._submit(with_digest(ClaimNew, uuid7_bytes(), 1, 0, with_mark(FEED), 10, True, ()))
    store.remove_subscription("old")
    assert [has_mark(event.id.bytes) for event in store.read("paid")] == [True, True, False]
    records = records_of_format_7(db)
    assert all(records.values()), records


def add_ticks(db: pyesdb.Database, store: pyesdb.Store) -> None:
    """Append the ticks of a schedule to an empty store, whose limits must ignore them."""
    db.update_store(store.id, max_count=1, max_events=2)
    store.append("before-ticks", numbered(700, "A"))
    for version in range(2):
        tick = ScheduledTick(datetime(2030, 1, 1 + version, tzinfo=UTC), to_series("nightly"))
        store._submit(append_tick("$schedule:nightly", version - 1, tick))
    store.append("after-ticks", numbered(701, "A"))
    db.update_store(store.id, max_count=None, max_events=None)


def deploy(store: pyesdb.Store) -> None:
    """Change subscriptions as workers do in a deploy. `renamed` skips the events 5 and 6."""
    start = store.append("mail", numbered(710, "New")).position
    assert start == 5
    store.save_subscription("renamed", select.event_type("Old"), after=start)
    store.append("mail", numbered(711, "New", "Newer", "Old"))
    with store.consume("renamed") as consumer:
        consumer.ack(consumer.get(30))
    store._submit(requests.widen_subscription("renamed", select.event_type("Old", "New")))
    store._submit(with_digest(QueueSkipped, uuid7_bytes(), 1 + GENERATION, (5, 6), True))
    store.save_subscription("wide", select.event_type("Old", "New"))
    store.reset_subscription("wide", after=6)
    store.save_subscription("narrow", select.event_type("Old"), replaces="wide")
    store.save_subscription("replaced", select.stream("never"))
    store.save_subscription("retired", select.stream("never"), replaces="replaced")
    store._submit(requests.retire_subscription("retired"))
    store.append("history", numbered(720, "Before"))
    store.save_subscription("recent", select.stream("history"))
    store.append("history", numbered(721, "After", "Visible"))
    store.truncate_stream("history", before_version=2)


def add_stream_rules(store: pyesdb.Store) -> None:
    """Begin a stream without an event, and send a decision after its stream was deleted."""
    store.append_many([Append("continued", [], first_version=7)])
    store.append("decided", numbered(730, "A"))
    store.delete_stream("decided")
    part = Append("decided", numbered(731, "B"), expected=0)
    command = appending.append_many(store._place, [part], None, None, None)
    with suppress(pyesdb.WrongExpectedVersion):
        store._submit(replace(command, is_decision=True))
    assert store.version("decided") is pyesdb.StreamState.NO_STREAM


def erase(store: pyesdb.Store) -> None:
    """Leave each kind of record of an erasure. The store must have the events of `add_people`."""
    erase_ada(store)
    store.append("archived", numbered(800, "Archived"))
    store.delete_stream("archived")
    store.scavenge(rewrite=True)


def set_back(db: pyesdb.Database, store: pyesdb.Store) -> None:
    """Restore a backup twice. The restores repeat an erasure, and the second finds a relative."""
    add_people(store)
    db.backup_store(store.id, "people.backup")
    erase_ada(store)
    for _ in range(2):
        store = db.restore_backup("people.backup", replace=True)
    fill(store)


def add_stores_of_format_7(db: pyesdb.Database) -> None:
    lasting = db.create_store("lasting")
    add_effects(lasting)
    keep_effects(db, lasting)
    stop_marks(db, lasting)
    fill(lasting)
    deployed = db.create_store("deployed")
    add_ticks(db, deployed)
    deploy(deployed)
    add_stream_rules(deployed)
    fill(deployed)
    forgotten = db.create_store("forgotten")
    add_people(forgotten)
    erase(forgotten)
    fill(forgotten)
    set_back(db, db.create_store("set-back"))


def restore_from_source(db: pyesdb.Database) -> None:
    """Restore another database in two attempts, which gives `db` a lineage and a window."""

    def interrupt(_: object) -> None:
        raise KeyboardInterrupt

    with pyesdb.open(WORK / "source") as source:
        for store_id in "restored", "left":
            source.create_store(store_id).append("inherited", numbered(300, "A"))
        source.create_store("departed")
        operations.add_token(source, "outliving", stores=["departed"], may=["read"])
        source.remove_store("departed")
        operations.ship(source, SOURCE_URL, window=timedelta(days=30))
    with suppress(KeyboardInterrupt):
        operations.restore_database(db, SOURCE_URL, on_store=interrupt)
    lineage.abandon_restore(node_of(db))
    operations.restore_database(db, SOURCE_URL)
    operations.restore_store(db, "left", as_="copy", url=SOURCE_URL)
    db.remove_store("copy")
    db.remove_store("left")
    assert operations.erase_earlier_backup(db, "left", SOURCE_URL)


def replace_from_own_bucket(db: pyesdb.Database) -> None:
    """Shorten the window, and make the backup of a replaced store expire."""
    url = (WORK / "bucket").as_uri()
    operations.ship(db, url, window=timedelta(days=14))
    db.remove_store("restored")
    operations.ship(db, url)
    operations.restore_store(db, "restored")
    fill(db.store("restored"))
    operations.stop_shipping(db)


def add_tokens(db: pyesdb.Database) -> None:
    operations.add_token(db, "reader", stores=["rich"], may=["read"])
    operations.add_token(db, "visitor", stores=["r*"], may=["write"], expires=timedelta(days=90))


def main() -> None:
    archive = HERE / f"format-{directory.FORMAT}.tar.xz"
    if archive.exists():
        raise SystemExit(f"{archive.name} is there: a landed format is never written again")
    write_archive(HERE / f"files-{directory.FORMAT}-{pyesdb.__version__}.tar.xz")
    set_source(Clock())
    transaction.RUN = 16  # so that each store has indexed events and recent events
    actor._process_identity.cache_clear()
    identity = {"user": "golden", "host": "example", "pid": 1, "program": "make"}
    actor._process_identity = lambda pid: dict(identity)  # type: ignore[assignment]
    with working_folder():
        base = WORK / "data"
        with pyesdb.open(base, timeout=30) as db:
            restore_from_source(db)
            replace_from_own_bucket(db)
            fill(db.store())
            created = db.create_store(
                "created", description="made at run time", tags=["a", "b"], max_append_events=100
            )
            fill(created)
            rich = db.create_store("rich", indexed_payload=["n", "text"])
            fill(rich)
            extend(rich)
            consume(db, rich)
            revise(db.create_store("revised", allow_redaction=True, record_traceparent=True))
            add_recovered_store(db)
            aged = db.create_store("aged")
            fill_aged(aged)
            skip_snapshot(aged)
            expire(db, aged)
            add_stores_of_format_7(db)
            add_tokens(db)
            db.create_store("removed").append("s", numbered(1, "A"))
            db.remove_store("removed")
            db.create_store("erased")
            db.remove_store("erased", purge=True)
        for path in base.rglob("store.db"):
            connection = files.open_writer(path, durability="fsync")
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            connection.close()
        for path in [*base.rglob("store.db-wal"), *base.rglob("store.db-shm")]:
            path.unlink()
        with tarfile.open(archive, "w:xz") as tar:
            tar.add(base, "data", filter=_anonymous)
        found = look(base)
        shutil.copytree(base, WORK / "copy")
        found["continued"] = continued(WORK / "copy")
    text = json.dumps(found, indent=1, ensure_ascii=False)
    archive.with_name(f"format-{directory.FORMAT}.json").write_text(text + "\n", "utf-8")


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    member.mtime = START // SECOND
    return member


if __name__ == "__main__":
    main()
