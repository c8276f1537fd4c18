"""Everything that the public surface says of a database, as JSON; and how its log goes on."""

from pathlib import Path
from typing import Any
from uuid import UUID

from msgspec import to_builtins
from msgspec.structs import replace

import pyesdb
from pyesdb import StreamState, operations, select
from pyesdb.api import requests
from pyesdb.embedded.database import node_of
from pyesdb.engine.machine import erasures
from pyesdb.engine.machine.effects import MARKS_FROM
from pyesdb.engine.machine.removed_types import find_last_removed
from pyesdb.engine.node.backups.events import read_state
from pyesdb.engine.node.directory import is_marked_guarded
from pyesdb.engine.node.erasure_audit import read_last_audited
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.model import commands as c
from pyesdb.model.erasures import PersonRule, describe_person
from pyesdb.model.subscriptions import GENERATION
from pyesdb.model.versions import ANY

HERE = Path(__file__).parent
UNRELEASED: list[int] = [8]
"""A format that may still change. Its release writes its fixture, and empties this list."""
STREAMS = ("order-1", "order-2", "order-3", "gone", "never-again", "log", "$events", "never")
FEED = (900).to_bytes(16)
"""The consumer that holds events of the subscription `fed`."""
EFFECTS = {name: pyesdb.to_command_id(name) for name in ("kept", "split", "erased", "unmarked")}
"""The effect ids of the store `lasting`."""


def event(found: pyesdb.RecordedEvent) -> list[Any]:
    return [
        found.position, found.stream, found.version, str(found.id), found.type,
        found.data.hex(), dict(found.metadata), list(found.tags), found.content_type,
        found.created.isoformat(), found.time.isoformat(), str(found.cursor),
    ]  # fmt: skip


def info(found: pyesdb.StreamInfo) -> list[Any]:
    return [
        found.version, found.first_version, found.state, found.count, found.created.isoformat(),
        found.updated.isoformat(), found.max_age and found.max_age.total_seconds(),
        found.max_count, dict(found.custom),
    ]  # fmt: skip


def stream(store: pyesdb.Store, name: str) -> Any:
    try:
        found = info(store.stream_info(name))
        return [*found, [event(e) for e in store.read(name)]]
    except pyesdb.NotFound as error:
        return error.code


def number(version: Any) -> int:
    return -1 if version is StreamState.NO_STREAM else version


def one(store: pyesdb.Store) -> dict[str, Any]:
    """All of one store."""
    with store.read_all(system=True, hidden=True) as events:
        everything = [event(e) for e in events]
        head = events.head
    outcome = store.outcome(UUID(int=1000))
    return {
        "head": head,
        "events": everything,
        "streams": {name: stream(store, name) for name in STREAMS},
        "versions": {name: number(store.version(name)) for name in STREAMS},
        "names": list(store.streams(system=True)),
        "by tag": [
            e.position for e in store.read_all(select=select.tags("customer-1"), hidden=True)
        ],
        "by type": [
            e.position for e in store.read_all(select=select.event_type("Placed", "L"), hidden=True)
        ],
        "tracked": store.tracked("feed"),
        "outcome": isinstance(outcome, pyesdb.AppendManyResult)
        and [[r.stream, r.version, r.position, r.count] for r in outcome.results],
        "refused": store.outcome(UUID(int=1001)),
        "snapshots": [
            [s.source, s.stream, s.version, s.data.hex(), dict(s.metadata), s.created.isoformat()]
            for s in store.list_snapshots()
        ],
    }


def consumers(store: pyesdb.Store) -> list[Any]:
    """Its subscriptions with what is parked, and a query that an index of payloads answers."""
    found = store.read_all(select=select.payload({"text": "Zürich", "n": 10}), hidden=True)
    return [
        [e.position for e in found],
        *(
            [
                info.name, info.position, info.lag, info.parked, dict(info.settings),
                [[p.event.position, p.attempts, p.reason] for p in store.parked(info.name)],
            ]
            for info in store.subscriptions()
        ),
    ]  # fmt: skip


def extensions(store: pyesdb.Store) -> dict[str, Any]:
    """What format 3 has added."""
    names = [name for name in ("log", "unused", "reserved", "moved") if _has_info(store, name)]
    outcome = store.outcome(UUID(int=1003))
    return {
        "streams": {n: [store.stream_info(n).revision, *info(store.stream_info(n))] for n in names},
        "subscriptions": [[i.name, i.deferred, dict(i.custom)] for i in store.subscriptions()],
        "outcome": isinstance(outcome, pyesdb.AppendResult) and [outcome.version, outcome.position],
    }


def recoveries(store: pyesdb.Store) -> dict[str, Any]:
    """What format 5 has added to a store."""
    names = [name for name in ("undone", "deleted", "truncated") if _has_info(store, name)]
    return {
        "streams": {n: [store.stream_info(n).revision, *info(store.stream_info(n))] for n in names},
        "subscriptions": [
            [i.name, [sorted(clause.types or ()) for clause in i.select.clauses], i.in_flight]
            for i in store.subscriptions()
        ],
    }


def backups(db: pyesdb.Database) -> dict[str, Any]:
    """What format 5 has added to the catalog. The public surface shows it only in messages."""
    state = read_state(node_of(db))
    return {
        "window": to_builtins(state.window),
        "lineage": to_builtins(state.lineage),
        "unfinished": state.restore is not None,
        "formers": [  # the two times are derived from the events, and are no part of format 5
            {key: value for key, value in former.items() if key not in ("left", "continued")}
            for former in to_builtins(list(state.formers.values()), order="deterministic")
        ],
        "sources": state.sources,
        "expiries": state.expiries,
    }


def records_of_format_6(db: pyesdb.Database) -> dict[str, Any]:
    """What format 6 records in the store `aged`. The public surface does not show it."""

    def read(reader: Reader) -> dict[str, Any]:
        meta = dict(reader.all("meta"))
        return {
            "last removed": {
                type_: find_last_removed(reader.all, select.event_type(type_))
                for type_ in ("Placed", "L", "Aged", "Due")
            },
            "expired to": meta.get("expired_to"),
            "first stream due": reader.all("first_stream_due"),
            "deadlines": {key: meta[key] for key in meta if key.startswith("deferred ")},
        }

    return node_of(db).runtime("aged").peek(read)


def records_of_format_7(db: pyesdb.Database) -> dict[str, Any]:
    """What format 7 records in the store `lasting`. The public surface does not show it."""

    def read(reader: Reader) -> dict[str, Any]:
        rows = reader.find("effects", [effect.bytes for effect in EFFECTS.values()])
        return {
            "effects": sorted([id_.hex(), outcome.hex()] for id_, outcome in rows),
            "beginning": reader.all("kept_beginning", "begun"),
            "marks from": dict(reader.all("meta")).get(MARKS_FROM),
        }

    events = db.store("lasting").read("paid")
    effect_ids = [str(event.effect_id("mail")) for event in events]
    return {**node_of(db).runtime("lasting").peek(read), "effect ids": effect_ids}


def records_of_deploys(db: pyesdb.Database) -> dict[str, Any]:
    """What format 7 records about the subscriptions and the schedule of the store `deployed`."""
    meta = node_of(db).runtime("deployed").peek(lambda reader: dict(reader.all("meta")))
    prefixes = "subscription ", "retired subscription ", "skipped events queued "
    store = db.store("deployed")
    ticks = store.read_all(select=select.stream("$schedule:nightly"), system=True)
    return {
        "subscriptions": {key: meta[key] for key in meta if key.startswith(prefixes)},
        "visible ticks": [tick.json() for tick in ticks],
        "without events": stream(store, "continued"),
        "decided": stream(store, "decided"),
    }


def records_of_erasures(db: pyesdb.Database, store_id: str) -> dict[str, Any]:
    """What format 7 records so that a restore can repeat a store's erasures."""

    def read(reader: Reader) -> dict[str, Any]:
        times = erasures.read_times(reader.all)
        return {
            "rows": to_builtins(sorted(reader.all("erasures_after", 0))),
            "last time": erasures.read_last_time(reader.all),
            "erased events": erasures.count_erased_events(reader.all),
            "types": {digest.hex(): to_builtins(times[digest]) for digest in times},
            "has person": erasures.has_person_record(reader.all, "ada"),
        }

    return node_of(db).runtime(store_id).peek(read)


def additions_of_format_7(db: pyesdb.Database) -> dict[str, Any]:
    """The records of deploys and erasures, and what format 7 has added to the catalog."""
    node = node_of(db)
    record = node.catalog.get("set-back")
    assert record is not None
    audited = read_last_audited(node, "forgotten", [db.store("forgotten").info().incarnation])
    return {
        "deploys": records_of_deploys(db),
        "erasures": {name: records_of_erasures(db, name) for name in ("forgotten", "set-back")},
        "last audited erasure": audited,
        "is replacement": record.is_replacement,
        "relatives": [ancestor.is_relative for ancestor in record.continues],
        "outlived": node.catalog.outlived_by_token(),
        "guarded": is_marked_guarded(node.base),
    }


def _has_info(store: pyesdb.Store, name: str) -> bool:
    try:
        store.stream_info(name)
    except pyesdb.NotFound:
        return False
    return True


def tokens(db: pyesdb.Database) -> list[Any]:
    return [
        [t.name, list(t.stores), list(t.may), t.expires and t.expires.isoformat()]
        for t in operations.tokens(db)
    ]


def look(base: Path) -> dict[str, Any]:
    """All of a database."""
    with pyesdb.open(base) as db:
        stores = {name: str(found.status) for name, found in db.list_stores().items()}
        config = db.get_store_config("created")
        return {
            "stores": stores,
            "content": {name: one(db.store(name)) for name in stores},
            "consumers": {name: consumers(db.store(name)) for name in stores},
            "extensions": {name: extensions(db.store(name)) for name in stores},
            "recoveries": {name: recoveries(db.store(name)) for name in stores},
            "backups": backups(db),
            "records": records_of_format_6(db) if "aged" in stores else None,
            "effects": records_of_format_7(db) if "lasting" in stores else None,
            "additions": additions_of_format_7(db) if "deployed" in stores else None,
            "tokens": tokens(db),
            "incarnations": {name: i.incarnation for name, i in db.list_stores().items()},
            "config": [config.description, list(config.tags), config.max_append_events,
                       config.timeout, config.origin("timeout"), config.origin("tags")],
            "audit": [[e.type, e.stream, dict(e.metadata)] for e in db.audit()],
        }  # fmt: skip


def continued(base: Path) -> dict[str, Any]:
    """The chain before and behind an entry that is the same for ever, applied to each store."""
    found: dict[str, Any] = {}
    builders = {
        "recovered": entry_of_version_5,
        "aged": entry_of_version_6,
        "lasting": entry_of_version_7,
        "deployed": entry_of_deploys,
        "forgotten": entry_of_erasures,
    }
    for path in sorted((base / "stores").glob("*/store.db")):
        applier = Applier(path, "os")
        seq, clock = applier.begin()
        assert applier.known.tx is not None
        before = applier.known.tx.state.chain.hex()
        build = builders.get(path.parent.name, entry)
        outcomes = applier.apply(build(seq, clock))
        after = applier.known.tx.state.chain.hex()
        applier.close()
        found[path.parent.name] = [seq, before, after, [repr(outcome) for outcome in outcomes]]
    return found


def entry(seq: int, clock: int) -> c.Entry:
    """Commands that meet what is in the file: known names, an old repeat, hidden events."""
    record = ("Placed", (777).to_bytes(16), None, None, b"{}", b"", ("customer-1", "new"))
    expires = clock + 1
    commands: list[c.Command] = []
    for index, made in enumerate(
        (
            lambda id_: c.append_events(id_, [c.stream_append("order-1", 3, [record])]),
            lambda id_: c.append_events(id_, [c.stream_append("never-again", ANY, [record])]),
            lambda id_: c.append_events(id_, [c.stream_append("gone", 2, [record])]),
            lambda id_: c.append_events(
                id_, [c.stream_append("new", ANY, [record])], tracking=("feed", 17)
            ),
            lambda id_: c.with_digest(c.Scavenge, id_, 0, 100),
            lambda id_: c.with_digest(c.DeleteStream, id_, "order-2", ANY),
        )
    ):
        command = made((5000 + index).to_bytes(16))
        fields = {name: getattr(command, name) for name in command.__struct_fields__}
        commands.append(type(command)(**{**fields, "expires": expires}))
    return c.Entry(seq + 1, clock + 1, commands)


def entry_of_version_5(seq: int, clock: int) -> c.Entry:
    """The commands that version 5 has added. The claim precedes the append that it claims."""
    ids = ((6000 + index).to_bytes(16) for index in range(7))
    record = ("Newer", (778).to_bytes(16), None, None, b"{}", b'{"own":1}', ())
    append = c.append_events(next(ids), [c.stream_append("mail", 3, [record])])
    trace = f"00-{0xAB:032x}-{0xCD:016x}-01 user=eve"
    wider = select.event_type("Old", "New", "Newer")
    commands: list[c.Command] = [
        c.with_digest(c.WidenSubscription, next(ids), "fed", wider.clauses),
        c.with_digest(c.ClaimNew, next(ids), 1 + 2 * GENERATION, 0, FEED, 10, True, (23,)),
        replace(append, trace=trace, context=[b'{"user":"eve"}']),
        *(
            c.with_digest(c.RecoverStream, next(ids), name, clock)
            for name in ("deleted", "truncated", "undone", "gone")
        ),
    ]
    return c.Entry(seq + 1, clock + 1, [replace(each, expires=clock + 1) for each in commands])


def entry_of_version_6(seq: int, clock: int) -> c.Entry:
    """The rules that version 6 has added, at a time when both kinds of `max_age` are due again."""
    ids = ((7000 + index).to_bytes(16) for index in range(4))
    now = clock + 110 * 86_400_000_000
    record = ("Aged", (779).to_bytes(16), None, None, b"{}", b"", ())
    snapshot = "decider", "revived", 0, b"{}", "application/json", b""
    commands: list[c.Command] = [
        c.append_events(next(ids), [c.stream_append("store-limit", 2, [record])], created=(clock,)),
        replace(c.with_digest(c.RecordSnapshot, next(ids), *snapshot), loaded_at=1),
        c.with_digest(c.Expire, next(ids), now, c.DUE_STREAMS, 100),
        c.with_digest(c.Scavenge, next(ids), 0, 100),
    ]
    return c.Entry(seq + 1, now, [replace(each, expires=now) for each in commands])


def entry_of_version_7(seq: int, clock: int) -> c.Entry:
    """The rules that version 7 has added: effects come again, and a decision meets a deletion."""
    ids = ((8000 + index).to_bytes(16) for index in range(2))
    record = ("Paid", (780).to_bytes(16), None, None, b"{}", b"", ())
    part = c.stream_append("paid", ANY, [record])
    delete = c.with_digest(c.DeleteStream, next(ids), "begun", ANY)
    decision = c.append_events(next(ids), [c.stream_append("begun", 2, [record])])
    commands: list[c.Command] = [
        *(c.append_events(effect.bytes, [part]) for effect in EFFECTS.values()),
        delete,
        replace(decision, is_decision=True),
    ]
    return c.Entry(seq + 1, clock + 1, [replace(each, expires=clock + 1) for each in commands])


def entry_of_deploys(seq: int, clock: int) -> c.Entry:
    """Version 7: late workers queue skipped events and create a retired name again."""
    ids = ((9000 + index).to_bytes(16) for index in range(6))
    wider = select.event_type("Old", "New", "Newer").clauses
    commands: list[c.Command] = [
        c.with_digest(c.QueueSkipped, next(ids), 1 + GENERATION, (5, 6), True),
        c.with_digest(c.WidenSubscription, next(ids), "renamed", wider),
        c.with_digest(c.QueueSkipped, next(ids), 1 + GENERATION, (5, 6), True),
        c.with_digest(c.QueueSkipped, next(ids), 1 + 2 * GENERATION, (5, 6, 7), True),
        c.with_digest(c.RetireSubscription, next(ids), "narrow"),
        replace(
            requests.save_subscription("retired", select.everything, 0, True, {}), id=next(ids)
        ),
    ]
    return c.Entry(seq + 1, clock + 1, [replace(each, expires=clock + 1) for each in commands])


def entry_of_erasures(seq: int, clock: int) -> c.Entry:
    """Version 7: further erasures, and a scavenge of only one of their streams."""
    ids = ((9100 + index).to_bytes(16) for index in range(6))
    person = describe_person("bob", ["order-2"], [PersonRule("Issued", "id", {"email": b'""'})])
    commands: list[c.Command] = [
        c.with_digest(c.ErasePerson, next(ids), ("order-2", "never"), person),
        c.with_digest(c.DeleteStream, next(ids), "order-1", ANY),
        c.with_digest(c.EraseDeleted, next(ids), tuple(range(1, 8))),
        c.with_digest(c.RecoverStream, next(ids), "order-1", clock),
        c.with_digest(c.Scavenge, next(ids), 0, 100, streams=("order-2",)),
        c.with_digest(c.Scavenge, next(ids), 0, 100),
    ]
    return c.Entry(seq + 1, clock + 1, [replace(each, expires=clock + 1) for each in commands])
