"""What the pages under docs/howto say in words and do not show: mostly errors and retries."""

import asyncio
import sqlite3
import threading
import uuid
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import sqlalchemy
from pytest import raises  # noqa: PT013

import pyesdb
from pyesdb import AppendCondition, Decider, EventTypes, NewEvent, select
from pyesdb.projections import AsyncProjection, HandlerFailed, Projection
from pyesdb.testing import frozen_clock, given
from pyesdb.transfer import copy_events, import_events


@dataclass
class Paid:
    cents: int


@dataclass(frozen=True)
class Shipped:
    parcels: Sequence[str]


def appending(store):
    tick = NewEvent("Tick")
    for _ in range(3):
        store.append("clock", tick)
    assert store.version("clock") == 2

    placed = NewEvent("Placed", id=uuid.uuid4())
    store.append("order", placed, expected=store.version("order"))
    assert store.append("order", placed).duplicate
    assert not store.append("order", NewEvent("Paid", id=placed.id)).duplicate
    assert store.version("order") == 1

    command = uuid.uuid4()
    store.append("other", NewEvent("Placed", 7), command_id=command, timeout=5)
    with raises(pyesdb.CommandMismatch):
        store.append("other", NewEvent("Placed", 8), command_id=command)
    assert store.outcome(command) is not None
    assert store.outcome(uuid.uuid4()) is None

    store.append("lines", NewEvent("Read"), tracking=("file", 3))
    with raises(pyesdb.TrackingConflict) as conflict:
        store.append("lines", NewEvent("Read"), tracking=("file", 3))
    assert conflict.value.recorded == 3


def reading(store):
    store.append("s", [NewEvent("E"), NewEvent("E")])
    for _ in store.read("s"):
        store.append("s", NewEvent("Seen"))
    assert store.read_all(backwards=True, limit=1).first().position == 4
    with store.read("s") as events:
        assert next(events).version == 0
    assert store.read_all(as_of=datetime(2020, 1, 1, tzinfo=UTC)).to_list() == []
    with raises(pyesdb.StreamNotFound, match="missing"):
        store.read("missing")


def conditions(store):
    seat = select.tags("seat:12A")
    free = AppendCondition(seat, after=store.read_all(select=seat).head)
    taken = store.append(None, NewEvent("Taken", "ada", tags=["seat:12A"]), condition=free)
    with raises(pyesdb.ConditionFailed) as conflict:
        store.append("flight", NewEvent("Taken", "bob", tags=["seat:12A"]), condition=free)
    assert conflict.value.position == taken.position


def following(store):
    follower = store.follow(after="end")
    threading.Timer(0.01, follower.stop).start()
    assert list(follower) == []


def snapshots(store):
    store.append("s", [NewEvent("E") for _ in range(3)])
    for _ in range(2):
        store.record_snapshot("v1", "s", 0, {"n": 1})
    with raises(pyesdb.SnapshotConflict):
        store.record_snapshot("v1", "s", 0, {"n": 2})
    assert len(store.load("s", source="v1").events.to_list()) == 2
    store.truncate_stream("s", before_version=2)
    with raises(pyesdb.IncompleteState):
        store.load("s", source="v1")
    assert store.load("missing", source="v1").version is pyesdb.StreamState.NO_STREAM
    store.delete_snapshot("v1", "s")
    with raises(pyesdb.SnapshotNotFound):
        store.read_snapshot("v1", "s")


def count(taken, event):
    return taken + 1


def decisions(store):
    seats = Decider(initial=int, evolve=count)

    def take(taken):
        if taken == 10:
            raise OverflowError
        return NewEvent("Taken")

    with ThreadPoolExecutor(4) as pool:
        calls = [pool.submit(store.handle, seats, "s", take) for _ in range(15)]
    assert [type(call.exception()) for call in calls].count(OverflowError) == 5
    assert store.version("s") == 9

    versioned = Decider(initial=int, evolve=count, version=1)
    store.handle(versioned, "s", lambda _: None, snapshot_every=5)
    assert store.list_snapshots(stream="s")[-1].version == 9

    with raises(AssertionError, match=r"(?s)- Paid\(cents=71\).*\+ Paid\(cents=70\)"):
        given(seats).when(lambda _: Paid(70)).then(Paid(71))


def typed_events(store):
    types = EventTypes()
    types.add(Paid, name="Paid", version=3)
    types.add(Shipped, name="shipped")
    types.add(Shipped, name="Shipped")
    types.upcast("Paid", from_version=1)(lambda data: {"amount": data["euros"] * 100})
    types.upcast("Paid", from_version=2)(lambda data: {"cents": data["amount"]})
    typed = db.store(store.id, types=types)
    with raises(pyesdb.InvalidEvent, match=r"cents.*[Nn]othing was stored"):
        typed.append("s", Paid("30"))
    with raises(pyesdb.InvalidEvent):
        typed.append("s", NewEvent("Paid", {"cents": 5}))
    typed.append("s", NewEvent("Paid", {"euros": 5}, metadata={"schema_version": 1}))
    typed.append("s", Shipped(("P1", "P2")))
    store.append("s", NewEvent("Shipped", {"parcels": []}))
    bodies = [event.body for event in typed.read("s")]
    assert bodies == [Paid(500), Shipped(["P1", "P2"]), Shipped([])]

    for version, data in [(3, {"cents": "many"}), (4, {})]:
        store.append("unfit", NewEvent("Paid", data, metadata={"schema_version": version}))
        with raises(pyesdb.InvalidEvent) as error:
            _ = typed.read("unfit", backwards=True).first().body
        assert (error.value.stream, error.value.type) == ("unfit", "Paid")

    broken = EventTypes()
    broken.add(Paid, name="Paid", version=2)
    broken.upcast("Piad", from_version=1)(dict)
    with raises(pyesdb.RequestError, match="no upcaster from version 1") as error:
        db.store(types=broken)
    assert "did you mean 'Paid'?" in str(error.value)


def many_stores(store):
    with raises(pyesdb.StoreAlreadyExists):
        db.create_store(store.id)
    with raises(pyesdb.InvalidStoreId, match="tenant-globex"):
        db.create_store("Tenant Globex")
    db.save_template("trial", max_events=100)
    db.update_store(store.id, template="trial")
    db.save_template("trial", max_events=1)
    assert db.templates() == {"trial": {"max_events": 1}}
    config, info = db.get_store_config(store.id), db.list_stores()[store.id]
    assert (config.max_events, config.origin("max_events")) == (1, "template")
    assert (info.template, info.incarnation) == ("trial", store.info().incarnation)
    store.append("s", NewEvent("E"))
    with raises(pyesdb.LimitExceeded):
        store.append("s", NewEvent("E"))
    db.freeze_store(store.id)
    with raises(pyesdb.StoreFrozen):
        store.append("s", NewEvent("E"))

    db.remove_store(store.id)
    assert db.trash()[0].incarnation == info.incarnation
    for call in (db.get_store_status, db.remove_store):
        with raises(pyesdb.StoreNotFound):
            call(store.id)
    db.remove_store(store.id, missing_ok=True)
    assert db.create_store(store.id).read_all().to_list() == []
    with raises(pyesdb.StoreRemoved):
        store.read_all()
    with raises(pyesdb.StoreRemoved):
        store.append("s", NewEvent("E"))
    assert db.recover_store(store.id, as_="earlier").version("s") == 0
    db.remove_store(store.id, purge=True, with_copies=False)
    audit = [event.type for event in db.audit(store_id=store.id)]
    assert (audit.count("StoreCreated"), audit[-1]) == (2, "StoreErased")
    assert "StoreRemoved" in audit


def projections(store):
    metadata = sqlalchemy.MetaData()
    seen = sqlalchemy.Table("seen", metadata, sqlalchemy.Column("position", sqlalchemy.Integer))
    projection = Projection("seen")
    projection.setup(metadata.create_all)
    projection.owns(seen, store=None)
    projection.on("Good")(lambda tx, event: tx.execute(seen.insert(), {"position": event.position}))
    projection.on("Bad")(lambda tx, event: 1 / 0)
    engine = sqlalchemy.create_engine("sqlite:///seen.db")
    with engine.connect() as connection:
        connection.exec_driver_sql("PRAGMA journal_mode = WAL")

    store.append("s", [NewEvent("Good"), NewEvent("Good")])
    projection.catch_up(store, engine)
    store.append("s", NewEvent("Bad"))
    with raises(HandlerFailed) as error:
        projection.catch_up(store, engine)
    assert (error.value.position, error.value.event.type) == (3, "Bad")
    assert projection.status(store, engine).position == 2

    db.remove_store(store.id, purge=True)
    store = db.create_store(store.id)
    store.append("s", NewEvent("Good"))
    with raises(pyesdb.HistoryChanged):
        projection.catch_up(store, engine)
    projection.rebuild(store, engine)
    engine.dispose()
    with closing(sqlite3.connect("seen.db")) as connection:
        assert connection.execute("SELECT * FROM seen").fetchall() == [(1,)]


def transfer(store):
    table = 'stream\ttype\ttime\tdata\ndoor\tOpened\t2024-01-31T12:00:00Z\t"{""by"": ""Zoë""}"\n'
    Path("visits.csv").write_text(table, "utf-16")
    assert import_events(store, "visits.csv").events == 1
    assert store.read("door").first().json() == {"by": "Zoë"}

    store.append("other", NewEvent("NotSelected"))
    target = db.create_store("target")
    assert copy_events(store, target, select=select.stream("door")).events == 1
    rows = [
        [(e.id, e.type, e.data, e.tags, e.time) for e in each.read("door")]
        for each in (store, target)
    ]
    assert rows[0] == rows[1]


async def with_asyncio():
    async with pyesdb.open_async("data") as database:
        store = database.store()
        missing = store.read("missing")
        with raises(pyesdb.StreamNotFound):
            await missing.to_list()

        command, event = uuid.uuid4(), NewEvent("E")
        task = asyncio.create_task(store.append("s", event, command_id=command))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        await store.append("s", event, command_id=command)
        assert await store.version("s") == 0
        assert [name async for name in store.streams()] == ["s"]

        async with store.follow() as follower:
            assert (await anext(follower)).type == "E"
        await store.save_subscription("all", select.everything)
        async with store.consume("all") as consumer:
            delivered = await consumer.get(timeout=30)
            async with consumer.handling(delivered):
                pass
        assert (await store.subscription_info("all")).lag == 0

        projection = AsyncProjection("nothing")
        projection.on("E")(lambda tx, event: None)
        running = asyncio.create_task(projection.run(store, "nothing.db"))
        while (await projection.status(store, "nothing.db")).lag:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        running.cancel()
        await asyncio.wait([running])


with pyesdb.open("data") as db:
    for check in (
        appending, reading, conditions, following, snapshots, decisions, typed_events, many_stores,
        projections, transfer,
    ):  # fmt: skip
        check(db.create_store(check.__name__))
asyncio.run(with_asyncio())

with frozen_clock(datetime(2030, 1, 1, tzinfo=UTC)) as clock, pyesdb.open(":memory:") as db:
    db.store().append("s", NewEvent("E"))
    clock.move(hours=3)
    db.store().append("s", NewEvent("E"))
    assert [event.created.hour for event in db.store().read("s")] == [0, 3]
