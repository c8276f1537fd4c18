"""Writes files-FORMAT-VERSION.tar.xz: what a release leaves on a disk. `make golden` runs it.

    data/            the directory of a process that was killed
    encrypted/       a directory with an encrypted store
    imports/         a directory with a store for each unfinished import
    store.backup     a backup of the store `default`
    scavenged.backup a backup of the store `scavenged`
    people.backup    a backup of the store `people`, from before the erasure of a person
    backups/         two runs of `back_up`; the second links the stores that have not changed
    exports/         the stores `default`, `odd` and `ledger`
    cursors.pickle   two cursors
    expected.json    what the release itself has read from all of them

This module uses only the public interface, so it also runs with the sources of a release. An
archive lacks the parts that its release lacks. Never rename the module or `evolve`: the name of a
stored snapshot contains both.

The archives of version 0.1.0 come from the commits 1a16b51, a22f5762 and 4356f45f. The tests
describe `shared-history-5.tar.xz`, which 0.3.0 and 0.4.0 have written in turns.
"""

import getpass
import json
import multiprocessing
import os
import pickle
import socket
import tarfile
import tempfile
import time
from collections.abc import Callable
from contextlib import chdir, closing, suppress
from dataclasses import asdict, dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any
from uuid import UUID

import pyesdb
from pyesdb import NewEvent, operations, select, transfer

KEYS: Any = {"encryption": {"key": {"secret": "a1" * 32}.get, "required": False}}
ODD_DATA = b"", b"{", b'{"a": NaN}', b'"\xff"', b"\n1", b'{"a":1,"a":2}', b"1e400"
ODD_TYPES = ["application/jsonlines", "text/plain"]
"""The archive of format 1 also has `application/json`, because that release checked no data."""
NEEDLE = "needle " * 500
"""The data of scavenged events."""
EMAILS_WITHOUT_ADA = ["", "bob@example.org", "bob@example.org"]
EXPORTS = {"default.jsonl": "jsonl", "default.jsonl.gz": "jsonl", "default.ce": "cloudevents"}


def to_json(value: object) -> Any:
    return json.loads(json.dumps(value, default=str))


def describe_content(event: pyesdb.RecordedEvent) -> list[Any]:
    """The fields that an export and an import keep, except for the time."""
    fields = event.stream, event.id, event.type, event.data.hex(), event.content_type
    return to_json([*fields, dict(event.metadata), list(event.tags)])


def describe_visible(store: pyesdb.Store) -> dict[str, Any]:
    """What an export has of a store."""
    return {
        stream: [[*describe_content(event), str(event.time)] for event in store.read(stream)]
        for stream in sorted(store.streams())
    }


def describe_stream(info: pyesdb.StreamInfo) -> list[Any]:
    limits = info.max_age, info.max_count
    return [info.version, info.first_version, info.state, info.count, *limits, dict(info.custom)]


def describe_store(store: pyesdb.Store) -> dict[str, Any]:
    """What a backup has of a store."""
    events = list(store.read_all(hidden=True))
    streams = sorted({event.stream for event in events if event.stream})
    return to_json({
        "events": [[e.position, e.version, e.created, *describe_content(e)] for e in events],
        "visible": describe_visible(store),
        "streams": {name: describe_stream(store.stream_info(name)) for name in streams},
        "tracked": store.tracked("feed"),
        "snapshots": [
            [snapshot.source, snapshot.stream, snapshot.version, snapshot.data.hex()]
            for snapshot in store.list_snapshots()
        ],
        "subscriptions": {
            info.name: [
                info.position,
                [[p.event.position, p.attempts, p.reason] for p in store.parked(info.name)],
            ]
            for info in store.subscriptions()
        },
    })  # fmt: skip


def describe_database(db: pyesdb.Database) -> dict[str, Any]:
    return {store_id: describe_store(db.store(store_id)) for store_id in db.list_stores()}


def fill_default(store: pyesdb.Store) -> None:
    for number in range(30):
        tags = [f"t-{number % 3}"]
        event = NewEvent("Counted", {"n": number}, tags=tags, metadata={"by": "Zoë"})
        store.append(f"s-{number % 4}", event)
    store.append("bytes", NewEvent("Scanned", b"\x00\xff", content_type="image/png"))
    append_once(store)
    store.set_stream_metadata("s-1", max_count=5, custom={"owner": "ops"})
    store.truncate_stream("s-2", before_version=2)
    store.append("deleted", NewEvent("E"))
    store.delete_stream("deleted")
    store.append("tombstoned", NewEvent("E"))
    store.tombstone_stream("tombstoned")
    store.record_snapshot("sum", "s-0", 3, {"sum": 12})


def append_once(store: pyesdb.Store) -> pyesdb.AppendResult:
    event = NewEvent("E", id=UUID(int=1))
    return store.append("once", event, command_id=UUID(int=2), tracking=("feed", 9))


def leave_deliveries(store: pyesdb.Store) -> tuple[Any, list[int]]:
    """Acknowledge one event, park one, and hold one. Return the consumer and the first two."""
    store.save_subscription("sub", select.everything, ack_timeout=600, order="none")
    consumer = store.consume("sub", hidden=True).__enter__()
    acked: Any = consumer.get(30)
    consumer.ack(acked)
    parked: Any = consumer.get(30)
    consumer.nack(parked, "park", reason="broken")
    consumer.flush()
    assert consumer.get(30)
    return consumer, [acked.position, parked.position]


def add_stores(db: pyesdb.Database) -> None:
    db.save_template("audited", max_age=86400, tags=["audited"], description="kept for a day")
    db.create_store("of-template", template="audited").append("s", NewEvent("E"))
    limited = db.create_store("limited", max_events=3, indexed_payload=["n"])
    limited.append("s", NewEvent("E", {"n": 7}))
    db.create_store("frozen").append("s", NewEvent("E"))
    db.freeze_store("frozen")
    db.create_store("removed").append("s", NewEvent("E"))
    db.remove_store("removed")
    db.create_store("erased")
    db.remove_store("erased", purge=True)
    db.copy_store("default", "copied", select=select.tags("t-1"), frozen=False)
    db.copy_store("limited", "selected", select=select.event_type("E"), frozen=False)
    odd = db.create_store("odd")
    for content_type in ODD_TYPES:
        odd.append("s", [NewEvent("Odd", data, content_type=content_type) for data in ODD_DATA])
    scavenged = db.create_store("scavenged")
    scavenged.append("s", [NewEvent("E", NEEDLE) for _ in range(60)])
    scavenged.append("s", NewEvent("E", "kept"))
    scavenged.truncate_stream("s", before_version=60)
    scavenged.scavenge()


@dataclass
class Booked:
    cents: int


def evolve(total: int, event: Booked) -> int:
    return total + event.cents


def book(db: pyesdb.Database, count: int, *other_classes: type) -> int:
    """Append `count` events with a decider, and return the total."""
    types = pyesdb.EventTypes()
    for cls in Booked, *other_classes:
        types.add(cls)
    decider = pyesdb.Decider(initial=int, evolve=evolve, version=1)
    store = db.store("ledger", types=types)
    return store.handle(decider, "ledger", lambda _: [Booked(1)] * count, snapshot_every=10).state


def add_ledger(db: pyesdb.Database) -> None:
    """Leave a snapshot that is the only record of its events."""
    store = db.create_store("ledger")
    assert book(db, 20) == 20
    store.truncate_stream("ledger", before_version=20)
    store.scavenge()


def run_worker(db: pyesdb.Database) -> list[str]:
    """Confirm each booking once. Return the streams of the handled events."""
    from pyesdb.worker import Worker

    worker = Worker(prefix="hall")
    streams: list[str] = []

    @worker.consumer("confirmations", select.event_type("Booked"))
    def confirm(store: pyesdb.Store, event: Any) -> None:
        streams.append(event.stream)
        confirmed = NewEvent("Confirmed", id=event.effect_id("confirmed"))
        store.append(event.stream, confirmed, command_id=event.effect_id("confirm"))

    worker.run_until_idle(db)
    return streams


def add_hall(db: pyesdb.Database) -> None:
    """Leave a worker's subscription, its effect, and an event that it has not seen."""
    store = db.create_store("hall")
    store.append("first", NewEvent("Booked"))
    assert run_worker(db) == ["first"]
    store.append("second", NewEvent("Booked"))


def run_schedule(db: pyesdb.Database) -> list[list[str]]:
    """Return the due time and an effect id of each handled tick."""
    from pyesdb.worker import Worker

    worker = Worker(prefix="scheduled")
    ticks: list[list[str]] = []

    @worker.schedule("hourly", "0 * * * *")
    def note(_: pyesdb.Store, tick: Any) -> None:
        ticks.append([tick.due.isoformat(), str(tick.effect_id("mail"))])

    worker.run_until_idle(db)
    return ticks


def add_schedule(db: pyesdb.Database) -> list[str]:
    """Leave a tick that is due within an hour. Return what `run_schedule` must give for it."""
    from pyesdb.worker import Tick

    store = db.create_store("scheduled")
    assert run_schedule(db) == []
    (event,) = store.read_all(system=True)
    due = datetime.fromisoformat(event.json()["due"])
    return [due.isoformat(), str(Tick("hourly", store.id, due).effect_id("mail"))]


def add_people(store: pyesdb.Store) -> None:
    for name in "ada", "bob":
        person = {"id": name, "email": f"{name}@example.org"}
        store.append(f"customer-{name}", NewEvent("Registered", person))
        store.append("invoices", NewEvent("Issued", person))


def erase_ada(store: pyesdb.Store) -> None:
    fields = [{"type": "Issued", "person": "id", "personal": {"email": ""}}]
    result = store.erase_person("ada", streams=["customer-ada"], fields=fields, reason="golden")
    assert (result.redacted, result.removed) == (1, 1)


def list_emails(store: pyesdb.Store) -> list[str]:
    """The addresses that remain of `add_people`, also in hidden events."""
    events = store.read_all(select=select.event_type("Registered", "Issued"), hidden=True)
    return [event.json()["email"] for event in events]


def record_aggregate(base: Path) -> list[int]:
    """Add two events through `pyesdb.eventsourcing`, and return all versions."""
    from eventsourcing.persistence import StoredEvent

    from pyesdb.eventsourcing import PyesdbApplicationRecorder, PyesdbDatastore

    aggregate = UUID(int=1)
    with closing(PyesdbDatastore(str(base), "school", durability="os")) as datastore:
        recorder = PyesdbApplicationRecorder(datastore)
        count = len(recorder.select_events(aggregate))
        recorder.insert_events([StoredEvent(aggregate, count + n, "T", b"{}") for n in (1, 2)])
        return [event.originator_version for event in recorder.select_events(aggregate)]


@dataclass
class Import:
    """An import that a release begins with the text `first`, and that a test ends with `last`."""

    file: str
    first: str
    last: str
    options: dict[str, Any] = field(default_factory=dict[str, Any])

    def run(self, db: pyesdb.Database, store_id: str, text: str, **options: Any) -> Any:
        """Write the file to the current folder, and import it."""
        Path(self.file).write_bytes(text.encode())
        if "store_by" in self.options:
            return transfer.import_tenants(db, self.file, **self.options, **options)
        return transfer.import_events(db.store(store_id), self.file, **self.options, **options)


def to_lines(header: str, row: str, first: int = 1, last: int = 9) -> str:
    return header + "".join(row.format(n=n, id=UUID(int=n)) for n in range(first, last + 1))


def growing(file: str, header: str, row: str, **options: Any) -> Import:
    return Import(file, to_lines(header, row, last=4), to_lines(header, row), options)


def interrupted(header: str, row: str, **options: Any) -> Import:
    """Both texts are equal, so the writer stops the import after its first batch."""
    return Import("dump", to_lines(header, row), to_lines(header, row), options)


def list_imports() -> dict[str, Import]:
    """The imports by store id."""
    plain = '{{"stream": "s", "type": "T", "data": {{"n": {n}}}}}\n'
    with_id = '{{"stream": "s", "type": "T", "data": {{"n": {n}}}, "id": "{id}"}}\n'
    cloudevent = (
        '{{"specversion": "1.0", "id": "{n}", "source": "/x", "type": "T", "subject": "s", '
        '"time": "2024-01-31T12:00:0{n}+02:00", "data": {{"n": {n}}}}}\n'
    )
    rewritten = "\ufeff" + to_lines("", plain).replace(" ", "").replace("\n", "\r\n")
    moment = "2021-03-04T12:00:00Z"
    message_db = (
        "global_position,position,stream_name,type,data,id,time\n",
        f"{{n}},{{n}},s,T,{{n}},{{id}},{moment}\n",
    )
    created = "stream,type,id,data,created\n", "s,T,{id},{n},2021-03-04 12:00:00+00\n"
    rows = [f"{n},s-{n},T,{n}\n" for n in (2, 1, 9, 4, 3, 8, 5, 7, 6)]
    unsorted = "position,stream,type,data\n" + "".join(rows)
    columns = {"stream": "key", "data": "doc", "position": "n"}
    with pyesdb.open(":memory:") as db:
        db.store().append("s", [NewEvent("T", number) for number in range(9)])
        transfer.export_events(db.store(), "nine.jsonl")
    export = Path("nine.jsonl").read_text("utf-8")
    return {
        "export": Import("x.jsonl", export, export),
        "growing": growing("x.jsonl", "", plain),
        "growing-ids": growing("x.jsonl", "", with_id),
        "named": growing("x.jsonl", "", plain, source_id="nightly"),
        "named-ids": growing("x.jsonl", "", with_id, source_id="nightly"),
        "rewritten": Import("x.jsonl", to_lines("", plain, last=4), rewritten),
        "cloudevents": growing("x.jsonl", "", cloudevent),
        "strings": interrupted("", '{{"position":{n},"stream":"s","type":"T","data":"[{n}]"}}\n'),
        "created": growing("x.csv", *created),
        "equal-rows": interrupted("position,stream,type,time\n", f"{{n}},s,T,{moment}\n"),
        "message-db": interrupted(*message_db),
        "unsorted": Import("dump", unsorted, unsorted),
        "later-dump": Import("dump", to_lines(*message_db, last=4), to_lines(*message_db, first=4)),
        "backslashes": interrupted("stream\ttype\tdata\n", "s\tApp\\Event\t{n}\n"),
        "columns": interrupted(
            "n,key,type,doc,x\n", "{n},s,T,{n},1\n", columns=columns, ignore_columns=["x"]
        ),
        "tenant": interrupted(
            "n,key,type,doc,t\n", "{n},s,T,{n},tenant\n", columns=columns, store_by="t"
        ),
    }


def begin_import(db: pyesdb.Database, store_id: str, case: Import) -> None:
    """Import four of the nine events."""
    store = db.create_store(store_id)

    def interrupt(*_: object) -> None:
        if case.first == case.last and store.read_all(hidden=True).first():
            raise KeyboardInterrupt

    with suppress(KeyboardInterrupt):
        case.run(db, store_id, case.first, batch=4, on_progress=interrupt)
    assert len(list(store.read_all(hidden=True))) == 4, store_id


def write_imports(imports: dict[str, Import]) -> dict[str, Any]:
    """Begin each import. In a second database, end it too, to learn which events it must give."""
    expected: dict[str, Any] = {}
    with pyesdb.open("imports") as db, pyesdb.open(":memory:") as trial:
        for store_id, case in imports.items():
            begin_import(db, store_id, case)
            begin_import(trial, store_id, case)
            case.run(trial, store_id, case.last)
            events = [
                describe_content(event) for event in trial.store(store_id).read_all(hidden=True)
            ]
            assert len(events) == 9, store_id
            expected[store_id] = {"import": asdict(case), "events": events}
    return expected


def write_encrypted() -> dict[str, Any]:
    """A copy has no write-ahead log yet, so the archive stays small."""
    with pyesdb.open("encrypted", config=KEYS) as db:
        db.store().append("s", NewEvent("E", "plain"))
        return describe_store(db.copy_store("default", "secret", frozen=False))


def write_and_die() -> None:
    """Write everything to the current folder, and end without closing `data`."""
    expected: dict[str, Any] = {"imports": write_imports(list_imports())}
    expected["encrypted"] = write_encrypted()
    record_aggregate(Path("data"))
    db = pyesdb.open("data")
    store = db.store()
    fill_default(store)
    add_stores(db)
    add_ledger(db)
    add_hall(db)
    expected["tick"] = add_schedule(db)
    add_people(people := db.create_store("people"))
    db.backup_store("people", "people.backup")
    erase_ada(people)
    operations.back_up(db, "backups")
    _consumer, expected["settled"] = leave_deliveries(store)
    operations.back_up(db, "backups")
    db.backup_store("default", "store.backup")
    db.backup_store("scavenged", "scavenged.backup")
    Path("exports").mkdir()
    for name, kind in EXPORTS.items():
        transfer.export_events(store, f"exports/{name}", format=kind)  # type: ignore[arg-type]
    for store_id in "odd", "ledger":
        transfer.export_events(db.store(store_id), f"exports/{store_id}.jsonl")
    events = next(iter(store.read("bytes"))), next(iter(db.store("limited").read("s")))
    cursors = [event.cursor for event in events]
    Path("cursors.pickle").write_bytes(pickle.dumps(cursors))
    expected["cursors"] = [str(cursor) for cursor in cursors]
    expected["stores"] = describe_database(db)
    expected["written"] = int(time.time())
    Path("expected.json").write_text(json.dumps(expected, indent=1), "utf-8")
    os._exit(0)


def run_anonymously(write: Callable[[], None]) -> None:
    """The catalog and the lock files record the user and the host."""
    uname = os.uname()
    getpass.getuser = lambda: "golden"
    socket.gethostname = lambda: "example"
    os.uname = lambda: os.uname_result((uname.sysname, "example", *uname[2:]))
    write()


def to_anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    if member.name.endswith(".reserve"):
        return None
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def write_archive(archive: Path) -> None:
    """Call this before the process opens a database, because it forks."""
    if archive.exists():
        raise SystemExit(f"{archive.name} exists. A released fixture is never written again.")
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        context = multiprocessing.get_context("fork")
        writer = context.Process(target=run_anonymously, args=[write_and_die])
        writer.start()
        writer.join()
        assert writer.exitcode == 0
        with tarfile.open(archive, "w:xz") as tar:
            for name in sorted({*os.listdir()} - {"dump", "nine.jsonl", "x.csv", "x.jsonl"}):
                tar.add(name, filter=to_anonymous)
