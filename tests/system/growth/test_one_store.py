"""Every query and command, in a store whose events, streams, snapshots and deadlines all grow.

One subject has all four sizes, so each row runs once instead of four times.
"""

from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from msgspec import UNSET
from msgspec.structs import replace

import pyesdb
from pyesdb import Append, NewEvent, select
from pyesdb.api import requests
from pyesdb.engine.machine import transaction
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.store.reading.browsing import bounds, previews
from pyesdb.model import commands as c
from pyesdb.model.calls import administration as a
from pyesdb.model.calls import browsing as b
from pyesdb.model.calls import queries as q
from pyesdb.model.durations import to_datetime
from pyesdb.model.erasures import describe_person
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.selectors import Clause, Selector
from pyesdb.model.ticks import ScheduledTick, append_tick, replace_tick, to_series
from pyesdb.model.versions import ANY
from pyesdb.runtime.telemetry.clock import now_us
from tests.support.growth import Row, at_two_sizes
from tests.support.machine.lab import event
from tests.support.scale.tools import let_rest, node_of

CONSUMER = bytes(16)
YEAR_US = 365 * 86_400_000_000
TICK = ScheduledTick(to_datetime(YEAR_US), to_series("billing"))
PLACED = select.event_type("Placed")


class Shop:
    """A store with `size` orders, and a stream "ledger" with `size` events and snapshots.

    Each order is a stream with its own tag, a snapshot, and a deadline of the subscription "due".
    """

    def __init__(self, db: pyesdb.Database, size: int) -> None:
        self.db, self.size, self.numbers = db, size, count()
        self.store: Any = db.create_store("shop", allow_redaction=True)
        self.store.save_subscription("due", PLACED, window=1000, ack_timeout=3600)
        orders = [f"order-{number:04}" for number in range(size)]
        for start in range(0, size, 100):
            batch = orders[start : start + 100]
            self.store.append_many([Append(o, [NewEvent("Placed", tags=[o])]) for o in batch])
            positions = range(start + 1, start + 101)
            self.claim(*positions)
            self.nack("defer", *positions)
        for _ in range(size // 10):
            self.store.append("ledger", [NewEvent("Booked", tags=["money"]) for _ in range(10)])
        for version, order in enumerate(orders):
            self.store.record_snapshot("state", order, 0, {})
            self.store.record_snapshot("state", "ledger", version, {})
        self.park_order()
        info = self.store.subscription_info("due")
        assert (info.deferred, info.parked) == (size, 1)

    def ask(self, query: q.Query[Any]) -> Any:
        return self.store._store().ask(query)

    def submit(self, kind: Any, *fields: Any) -> Any:
        return self.store._store().submit(c.with_digest(kind, uuid7_bytes(), *fields))

    def new_name(self) -> str:
        self.name = f"new-{next(self.numbers):04}"
        return self.name

    def place_order(self) -> None:
        """Append to a new stream, which becomes `name`."""
        self.store.append(self.new_name(), NewEvent("Placed", {"buyer": "Ann"}, tags=[self.name]))
        self.position = self.ask(q.Head())

    def claim(self, *positions: int, subscription: str = "due") -> None:
        row = self.ask(q.SubscriptionToConsume(subscription))
        self.holder = row.number, row.kept.epoch, CONSUMER
        self.submit(c.Claim, *self.holder, row.cursor, positions[-1], positions, 100)

    def nack(self, action: str, *positions: int) -> None:
        due = now_us() + YEAR_US if action == "defer" else 0
        nacks = tuple(c.Nack(position, action, "why", due) for position in positions)
        assert self.submit(c.Settle, *self.holder, (), nacks).value == len(positions)

    def claim_order(self) -> None:
        self.place_order()
        self.claim(self.position)

    def park_order(self) -> None:
        self.claim_order()
        self.nack("park", self.position)

    def block_order(self) -> None:
        self.park_order()
        self.store.append(self.name, NewEvent("Placed"))
        self.position += 1
        self.claim(self.position)

    def replace_tick(self) -> None:
        self.store._store().submit(replace_tick(f"$schedule:{self.name}", 0, self.position, TICK))

    def defer_tick(self) -> None:
        stream = f"$schedule:{self.new_name()}"
        selector = Selector((Clause(streams=(stream,)),))
        self.store._store().submit(requests.create_subscription(self.name, selector, 0, {}, UNSET))
        self.store._store().submit(append_tick(stream, ANY, TICK))
        self.position = self.ask(q.Head())
        self.claim(self.position, subscription=self.name)
        self.nack("defer", self.position)

    def defer_order(self) -> None:
        self.claim_order()
        self.nack("defer", self.position)

    def miss_deadline(self) -> None:
        self.claim_order()
        self.submit(c.Settle, *self.holder, (), (c.Nack(self.position, "defer", "", 1),))

    def claim_again(self) -> None:
        outcome = self.submit(c.Claim, *self.holder, self.position, self.position, (), 100)
        assert self.position in [position for position, *_ in outcome.value[3]]

    def claim_new(self) -> None:
        self.submit(c.ClaimNew, *self.holder, 500, True)
        assert self.ask(q.SubscriptionToConsume("due")).cursor == self.position

    def snapshot_order(self) -> None:
        self.place_order()
        self.store.record_snapshot("state", self.name, 0, {})

    def delete_order(self) -> None:
        self.claim_order()
        self.nack("skip", self.position)
        self.store.delete_stream(self.name)

    def subscribe(self) -> None:
        self.store.remove_subscription("other", missing_ok=True)
        self.store.save_subscription("other", select.event_type("Rare"), after="end")

    def poll(self) -> None:
        row = self.ask(q.SubscriptionToConsume("due"))
        assert self.ask(q.Poll(row.number, CONSUMER, PLACED, 1, 0, row.cursor, row.cursor)).events

    def append_twice(self) -> None:
        booked, version = NewEvent("Booked"), self.store.version("ledger")
        for _ in range(2):
            self.store.append("ledger", booked, expected=version)

    def append_tracked(self) -> None:
        self.store.append("ledger", NewEvent("Booked"), tracking=("bank", next(self.numbers)))

    def append_once(self) -> None:
        keys = c.EventKeys("cloudevents", [(uuid7_bytes(), uuid7_bytes())])
        part = c.stream_append(self.new_name(), ANY, [event()])
        self.store._store().submit(replace(c.append_events(uuid7_bytes(), [part]), keys=keys))

    def remove_and_recover(self) -> None:
        self.db.remove_store("shop")
        self.store = self.db.recover_store("shop")


def shop(folder: Path, size: int) -> Iterator[Shop]:
    with pytest.MonkeyPatch.context() as patch, pyesdb.open(folder, durability="os") as db:
        # Work may grow up to these two limits, so they must be below the smaller size.
        patch.setattr(transaction, "RUN", 10)
        patch.setattr(previews, "_POSITIONS_MAX", 10)
        patch.setattr(bounds, "monotonic", lambda: 0.0)  # no time limit may end a scan
        yield Shop(db, size)


shops = at_two_sizes(shop, 100)


def query(asked: q.Query[Any], variant: str = "", **options: Any) -> Row:
    name = f"{type(asked).__name__} {variant}".strip()
    return Row(name, lambda s: s.ask(asked), covers=(type(asked),), **options)


def call(kind: type, operation: Callable[[Shop], object], variant: str = "", **options: Any) -> Row:
    return Row(f"{kind.__name__} {variant}".strip(), operation, covers=(kind,), **options)


def command(kind: type, *fields: Any, **options: Any) -> Row:
    return call(kind, lambda s: s.submit(kind, *fields), **options)


def task(name: str) -> Row:
    return Row(
        f"task {name}", lambda s: node_of(s.db).periodic_tasks.run(name), prepare=Shop.place_order
    )


def remove_truncated_order(s: Shop) -> None:
    s.claim_order()
    s.nack("skip", s.position)
    s.store.truncate_stream(s.name, before_version=1)
    s.submit(c.Scavenge, 0, 1, UNSET, (s.name,))
    assert not s.ask(q.EventsAt([s.position]))


def read_second_page(s: Shop) -> None:
    read = q.ReadStream("ledger", limit=70)
    assert s.ask(q.ContinueRead(read, s.ask(read).following)).events


SEARCH = "no index has this value, so the console searches until its time limit"
QUERIES = [
    query(q.Head()),
    query(q.Progress()),
    query(q.ReadStream("order-0050"), "short"),
    query(q.ReadStream("ledger", first=50, limit=5), "forwards"),
    query(q.ReadStream("ledger", limit=5, backwards=True), "backwards"),
    query(q.ReadAll(after=50, limit=5), "forwards"),
    query(q.ReadAll(limit=5, backwards=True), "backwards"),
    query(q.ReadAll(limit=5, hidden=False), "without hidden events"),
    query(q.ReadAll(limit=5, until_time=100 * YEAR_US), "as of a time"),
    query(q.ReadAll(select=select.tags("order-0050")), "by tag"),
    query(q.ReadAll(select=select.event_type("Booked"), limit=5), "by type"),
    query(
        q.ReadAll(select=select.tags("order-0050"), complete=True),
        "of a decider",
        prepare=remove_truncated_order,
    ),
    call(q.ContinueRead, read_second_page),
    query(q.Examine(50, None, False, 5, counts_removed=True)),
    query(q.EventsAt([1, 50, 150])),
    query(q.LastVersion("ledger")),
    query(q.StreamDetails("ledger")),
    query(q.StreamNames("", "order-0050", 5, False)),
    query(q.TrackedPosition("source")),
    query(q.CommandOutcome(bytes(16))),
    query(q.Snapshots(None, "ledger", "st"), "the newest of each source"),
    query(q.Snapshots(None, None), "all", grows="returns every snapshot"),
    query(q.SnapshotAt("state", "ledger", 50), "a version"),
    query(q.SnapshotAt("state", "ledger", None), "the newest"),
    query(q.SnapshotToLoad("state", "ledger", None)),
    query(q.LoadStream("ledger", "state", "st"), "with a snapshot"),
    query(q.LoadStream("order-0050", "other", "st"), "without a snapshot"),
    query(q.Statistics()),
    query(q.LastChange(), grows="only a clean-up asks, and only if the last event was removed"),
    query(q.Subscriptions()),
    query(q.SubscriptionNamed("due")),
    query(q.SubscriptionCreated("due")),
    query(q.SubscriptionToConsume("due")),
    query(q.ParkedEvents("due", 0, 5)),
    call(q.Poll, Shop.poll, prepare=Shop.place_order),
    query(b.Previews(limit=5)),
    query(b.Previews(limit=5, stream="ledger", hidden=False), "of a stream"),
    query(b.TextSearch(b.Previews(), ("missing",)), grows=SEARCH, runs=1),
    query(b.PositionOfId(NewEvent("Missing").id), grows=SEARCH),
    query(b.PositionsAt((100 * YEAR_US,))),
    query(b.Related(50), grows=SEARCH),
    query(b.EventTypes(), prepare=Shop.place_order),
    query(b.StreamRows(prefix="order-005")),
    query(b.StreamSearch(b.StreamRows(), "missing"), grows=SEARCH),
    query(b.SnapshotRows(limit=5)),
    query(b.SnapshotRows(stream="order-0050"), "of a stream"),
    query(b.SubscriptionStates()),
    call(b.DeliveriesOf, lambda s: s.ask(b.DeliveriesOf((1, s.size)))),
    query(b.DeadlinesOf("order-0050")),
    query(b.ParkedGroups("due")),
    query(b.ParkedPositions("due")),
    query(b.ParkedPreviews("due")),
    query(q.LastVersion("ledger"), "in a closed store", prepare=lambda s: let_rest(s.store)),
]

COMMANDS = [
    call(c.AppendEvents, Shop.place_order, "to a new stream"),
    call(c.AppendEvents, lambda s: s.store.append("ledger", NewEvent("Booked")), "to a long one"),
    call(c.AppendEvents, Shop.append_twice, "repeated"),
    call(c.AppendEvents, Shop.append_tracked, "with tracking"),
    call(c.AppendEvents, Shop.append_once, "with keys"),
    call(
        c.AppendEvents, Shop.place_order, "to a closed store", prepare=lambda s: let_rest(s.store)
    ),
    call(c.DeleteStream, lambda s: s.store.delete_stream(s.name), prepare=Shop.snapshot_order),
    call(
        c.TruncateStream,
        lambda s: s.submit(
            c.TruncateStream, "ledger", s.store.stream_info("ledger").first_version + 1
        ),
    ),
    Row(
        "RecoverStream",
        lambda s: s.store.recover_stream(s.name),
        prepare=Shop.delete_order,
        covers=(a.RecoverStream, c.RecoverStream),
    ),
    command(c.SetStreamMetadata, "ledger", {"max_count": 10**6, "custom": b"{}"}),
    call(c.RecordSnapshot, lambda s: s.store.record_snapshot(s.new_name(), "ledger", 50, {})),
    command(
        c.DeleteSnapshot,
        "state",
        "ledger",
        60,
        variant="of a version",
        prepare=lambda s: s.store.record_snapshot("state", "ledger", 60, {}),
    ),
    call(
        c.DeleteSnapshot,
        lambda s: s.store.delete_snapshot("state", s.name),
        prepare=Shop.snapshot_order,
    ),
    command(c.Expire, 0, 0, 10),
    command(c.Scavenge, 0, 1, prepare=Shop.delete_order),
    call(
        c.ErasePerson,
        lambda s: s.submit(c.ErasePerson, (s.name,), describe_person(s.position, (), ())),
        prepare=Shop.place_order,
    ),
    Row(
        "erase_person",
        lambda s: s.store.erase_person("7", streams=[s.name], reason="asked"),
        prepare=Shop.delete_order,
        covers=(a.ErasePerson,),
        grows="It searches all streams and tags for unused names, and rewrites the file.",
    ),
    Row(
        "read_person",
        lambda s: s.store.read_person("7", streams=[s.name]),
        prepare=Shop.place_order,
        covers=(a.FindPerson,),
    ),
    command(c.EraseDeleted, (1,)),
    command(c.Forget, (1,), (1,), (1,), ()),
    call(
        c.Redact,
        lambda s: s.submit(c.Redact, ((s.position, b'{"buyer":"   "}'),)),
        prepare=Shop.place_order,
    ),
    Row(
        "RedactEvents",
        lambda s: s.store.redact(s.position, data={"buyer": ""}, reason="asked"),
        prepare=Shop.snapshot_order,
        covers=(a.Redaction, c.RedactEvents),
    ),
    command(c.Cleaned, 0),
    call(c.Configure, lambda s: s.db.update_store("shop", max_events=10**6 + next(s.numbers))),
    call(c.Seal, Shop.remove_and_recover),
    command(c.RaiseMachine, MACHINE_VERSION),
    command(c.Barrier),
    Row("subscribe", Shop.subscribe, covers=(c.RemoveSubscription, c.SaveSubscription)),
    command(c.UpdateSubscription, "due", {"max_retries": 20}),
    command(
        c.WidenSubscription,
        "other",
        select.event_type("Rare", "Rarer").clauses,
        prepare=Shop.subscribe,
    ),
    call(c.ReplaceTick, Shop.replace_tick, prepare=Shop.defer_tick),
    command(c.RetireSubscription, "other", prepare=Shop.subscribe),
    call(
        c.QueueSkipped,
        lambda s: s.submit(c.QueueSkipped, s.holder[0], (s.position - 1,), False),
        prepare=Shop.claim_order,
    ),
    command(c.ResetSubscription, "other", c.AT_END, prepare=Shop.subscribe),
    call(c.Claim, lambda s: s.claim(s.position), prepare=Shop.place_order),
    call(c.Claim, Shop.claim_again, "of a deadline", prepare=Shop.miss_deadline),
    call(c.ClaimNew, Shop.claim_new, prepare=lambda s: (s.claim_order(), s.place_order())),
    call(
        c.Settle,
        lambda s: s.submit(c.Settle, *s.holder, (s.position,)),
        "ack",
        prepare=Shop.claim_order,
    ),
    *(
        call(c.Settle, lambda s, how=how: s.nack(how, s.position), how, prepare=Shop.claim_order)
        for how in c.NACKS
    ),
    call(c.Gone, lambda s: s.submit(c.Gone, s.holder[0], CONSUMER, True), prepare=Shop.claim_order),
    call(c.Tick, lambda s: s.submit(c.Tick, s.holder[0]), prepare=Shop.claim_order),
    command(c.Unpark, "due", True, None, 0, 1, prepare=Shop.park_order),
    call(
        c.Unpark,
        lambda s: s.store.discard_parked("due", [s.position - 1]),
        "before a waiting event",
        prepare=Shop.block_order,
    ),
    command(c.Tidy),
    command(c.Close),
    call(c.RecordLog, lambda s: s.submit(c.RecordLog, next(s.numbers), 0, b"")),
]

WHOLE_STORE = [
    call(a.Verify, lambda s: s.store.verify(), grows="checks every row", runs=1),
    call(a.Scavenge, lambda s: s.store.scavenge(), "job", grows="erases unused names", runs=1),
    call(c.Adopt, lambda s: s.db.copy_store("shop", s.new_name()), grows="ends a copy", runs=1),
]
ROWS = [*QUERIES, *COMMANDS, *map(task, ["resize", "refresh", "age"]), *WHOLE_STORE]


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_work_does_not_grow_with_the_store(row: Row, shops: Any) -> None:
    row.check(shops)
