"""Clients of the releases use today's server, and today's clients use their servers."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.api.requests import widen_subscription
from pyesdb.model.calls.browsing import Previews
from pyesdb.model.calls.monitoring import SumUpStores
from pyesdb.model.catalog_summary import CatalogSummary, TokenDigest
from pyesdb.operations import backup_catalog
from pyesdb.operations.restore_catalog import CatalogRestore, Outcome
from pyesdb.transfer import copy_events
from pyesdb.worker import Worker
from tests.support.cluster.ports import free_ports
from tests.support.contract.newer_calls import NEWER_CALLS
from tests.support.operation_examples import EXAMPLES
from tests.support.server.serve_command import SERVE
from tests.support.versions.fixtures import (
    LATEST,
    OLDER,
    UNSUPPORTED,
    Process,
    Raised,
    Sources,
    Start,
    rare,
    slow,
)
from tests.support.worker import school

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

PAIRS = [
    (LATEST, "today"),
    ("today", LATEST),
    rare("11d2fca5", "today"),
    rare("today", "11d2fca5"),
    rare("efccb35e", "today"),
    rare("today", "efccb35e"),
    rare("c22b414e", "today"),
    rare("today", "c22b414e"),
    rare("4356f45f", "today"),
    rare("today", "4356f45f"),
]
"""The versions of a client and its server."""


class Server:
    """`pyesdb serve` of one version at a time, always on the same directory and port."""

    def __init__(self, data: Path, sources: Sources, released: Process) -> None:
        self._data, self._sources = data, sources
        self._process: subprocess.Popen[str] | None = None
        (self.port,) = free_ports(1)
        # the release creates the directory, because it cannot open a newer format
        released(f"from pyesdb.operations import add_token; db = open({str(data)!r})")
        self.token = released("add_token(db, 'root', stores=['*'], may=['admin'])")
        released("db.close()")

    def url(self, token: str = "") -> str:
        return f"pyesdb://{token or self.token}@127.0.0.1:{self.port}"

    def start(self, version: str) -> None:
        serve = SERVE if version == "today" else ["serve"]
        command = [*serve, "--data", str(self._data), "--port", str(self.port)]
        environment = {
            "PYTHONPATH": str(self._sources(version)),
            "XDG_STATE_HOME": str(self._data.with_name("state")),
        }
        self._process = subprocess.Popen(
            [sys.executable, "-m", "pyesdb.cli", *command],
            env=os.environ | environment,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self._process.stdout is not None
        assert "serving" in self._process.stdout.readline()

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.communicate()
            self._process = None


@pytest.fixture
def server(data_dir: Path, sources: Sources, start: Start) -> Iterator[Server]:
    oldest = "4356f45f" if "a22f5762" in UNSUPPORTED else "a22f5762"
    made = Server(data_dir, sources, start(oldest))
    yield made
    made.kill()


@pytest.fixture
def connect(start: Start, server: Server) -> Iterator[Callable[[str], Process]]:
    """A process of a version, in which `db` is the server's database."""
    clients: list[Process] = []

    def connected(version: str) -> Process:
        clients.append(client := start(version))
        client(f"db = open({server.url()!r}, timeout=60)")
        return client

    yield connected
    for client in clients:
        client.kill()


ASYNC = """
import asyncio

async def main():
    async with open_async(URL, timeout=60) as db:
        store = await db.create_store('tasks')
        await asyncio.gather(*(store.append('s', NewEvent('E', n)) for n in range(50)))
        return sorted([event.json() async for event in store.read('s')])
"""


@pytest.mark.parametrize(
    ("client_version", "server_version"),
    [*PAIRS, slow("a22f5762", "today"), slow("today", "a22f5762")],
)
def test_every_kind_of_call_works_between_releases(
    server: Server,
    connect: Callable[[str], Process],
    tmp_path: Path,
    client_version: str,
    server_version: str,
) -> None:
    server.start(server_version)
    client = connect(client_version)
    client("db.save_template('small', max_event_bytes=1000, tags=['small'])")
    client("shop = db.create_store('shop', template='small')")
    assert client("[shop.append('s', NewEvent('E', n)).version for n in range(80)]") == [*range(80)]
    assert client("[e.json() for e in shop.read('s', backwards=True, limit=2)]") == [79, 78]
    client("done = shop.append(None, NewEvent('Taken', tags=['gate']))")
    assert client("len(shop.read_all(at_least=done.token).to_list())") == 81
    client("seen = Decider(initial=tuple, evolve=lambda seen, event: (*seen, event))")
    client("other = db.store()")
    client("state = other.handle(seen, 's', lambda _: NewEvent('E')).state")
    assert client("state == (other.read('s').first(),)") is True
    for call, error in {
        "shop.append('s', NewEvent('E'), expected=3)": "WrongExpectedVersion",
        "shop.append('s', NewEvent('E', 'x' * 2000))": "LimitExceeded",
        "shop.append('s', NewEvent('E'), condition=AppendCondition(select.tags('gate')))": (
            "ConditionFailed"
        ),
        "db.store('none').version('s')": "StoreNotFound",
        f"open({server.url('wrong')!r})": "Unauthenticated",
    }.items():
        with pytest.raises(Raised, match=f"^{error}:"):
            client(call)

    client("shop.record_snapshot('sum', 's', 9, {'sum': 45})")
    assert client("shop.load('s', source='sum').snapshot.json()") == {"sum": 45}
    client("shop.save_subscription('sub', select.event_type('Taken'))")
    client("with shop.consume('sub') as consumer: consumer.ack(consumer.get(60))")
    assert client("shop.subscription_info('sub').lag") == 0

    backup = str(tmp_path / "shop.backup")
    client(f"db.backup_store('shop', {backup!r})")
    assert client(f"db.restore_backup({backup!r}, as_='restored').version('s')") == 79
    assert client("db.copy_store('shop', 'copied', as_of=5).version('s')") == 4
    client("db.remove_store('copied'); db.recover_store('copied'); db.freeze_store('copied')")
    client("shop.truncate_stream('s', before_version=70); shop.scavenge()")
    assert client("shop.verify().ok, shop.stats().events") == (True, 11)
    assert client("list(db.list_stores())") == ["copied", "default", "restored", "shop"]

    client("from pyesdb.operations import add_token")
    token = client("add_token(db, 'reader', stores=['shop'], may=['read'])")
    client(f"reader = open({server.url(token)!r}, timeout=60)")
    assert client("reader.store('shop').version('s')") == 79
    with pytest.raises(Raised, match=r"^AccessDenied:"):
        client("reader.store('shop').append('s', NewEvent('E'))")

    client(f"URL = {server.url()!r}" + ASYNC)
    assert client("asyncio.run(main())") == [*range(50)]


@pytest.mark.parametrize(
    ("client_version", "server_version"),
    [*PAIRS, rare("a22f5762", "today"), rare("today", "a22f5762")],
)
def test_a_long_read_works_between_releases_with_and_without_columnar_pages(
    server: Server, connect: Callable[[str], Process], client_version: str, server_version: str
) -> None:
    server.start(server_version)
    client = connect(client_version)
    client("store = db.store()")
    client(
        "for at in range(3): store.append('s', [NewEvent('E', at * 999 + n) for n in range(999)])"
    )
    assert client("[e.json() for e in store.read_all()]") == [*range(2997)]
    assert client("[e.json() for e in store.read('s', backwards=True)][::-1]") == [*range(2997)]


@pytest.mark.parametrize(
    ("release", "client_version"),
    [
        (LATEST, LATEST),
        slow(LATEST, "today"),
        rare("11d2fca5", "11d2fca5"),
        rare("11d2fca5", "today"),
        rare("c22b414e", "c22b414e"),
        rare("c22b414e", "today"),
        rare("4356f45f", "4356f45f"),
        rare("a22f5762", "a22f5762"),
        rare("a22f5762", "today"),
    ],
)
def test_a_follower_continues_across_an_upgrade_and_a_downgrade_of_its_server(
    server: Server,
    connect: Callable[[str], Process],
    release: str,
    client_version: str,
    data_dir: Path,
) -> None:
    """The way back is a copy of the directory from before the upgrade."""
    server.start(release)
    client = connect(client_version)
    client("shop = db.create_store('shop'); follower = shop.follow()")

    def append_and_follow(number: int) -> None:
        assert client(f"shop.append('s', NewEvent('E', {number})).version") == number
        assert client("next(follower).json()") == number

    append_and_follow(0)
    server.kill()
    copy = shutil.copytree(data_dir, data_dir.with_name("copy"))
    server.start("today")
    assert client("shop.version('s'), follower.get(0.01)") == (0, None)
    server.kill()
    shutil.rmtree(data_dir)
    copy.rename(data_dir)
    for number, version in enumerate([release, "today"], 1):
        server.start(version)
        append_and_follow(number)
        server.kill()


@pytest.mark.parametrize("release", [LATEST, *map(rare, OLDER[1:])])
def test_no_metric_was_removed(
    server: Server, connect: Callable[[str], Process], release: str
) -> None:
    opener = build_opener(ProxyHandler({}))
    opener.addheaders = [("Authorization", f"Bearer {server.token}")]
    metrics: dict[str, set[str]] = {}
    for version in release, "today":
        server.start(version)
        connect(version)("db.store().append('s', NewEvent('E')); db.close()")
        with opener.open(f"http://127.0.0.1:{server.port}/metrics", timeout=60) as answer:
            lines = answer.read().decode().splitlines()
        metrics[version] = {line for line in lines if line.startswith("# TYPE pyesdb")}
        server.kill()
    assert len(metrics[release]) > 10
    assert metrics[release] <= metrics["today"]


DEFER_AND_ERASE = """
from datetime import timedelta

store = db.store()
store.append('s', [NewEvent('E', n) for n in range(3)])
store.truncate_stream('s', before_version=1)
store.save_subscription('sub', select.everything)
with store.consume('sub', hidden=False) as consumer:
    consumer.defer(consumer.get(60), until=timedelta(days=1))
db.create_store('gone'); db.remove_store('gone'); db.erase_from_trash('gone')
"""


@pytest.mark.parametrize(("client_version", "server_version"), PAIRS)
def test_the_calls_that_4356f45f_added_work_between_releases(
    server: Server, connect: Callable[[str], Process], client_version: str, server_version: str
) -> None:
    server.start(server_version)
    client = connect(client_version)
    client(DEFER_AND_ERASE)
    assert client("store.subscription_info('sub').deferred, len(db.trash())") == (1, 0)
    assert client("[event.json() for event in store.read_all(hidden=False)]") == [1, 2]
    assert client("store.sql('SELECT max(position) FROM events').rows[0][0]") == 3


REDACT_AND_REPLACE = """
from datetime import UTC, datetime
from pyesdb.operations import add_token, tokens

store = db.create_store('shop', allow_redaction=True)
store.append('s', [NewEvent('A', {'name': 'Ada'}), NewEvent('B', {})])
store.redact(1, data={'name': ''}, reason='asked')
store.save_subscription('old', select.event_type('A'))
with store.consume('old') as consumer:
    consumer.ack(consumer.get(60))
store.save_subscription('new', select.everything, replaces='old')
store.append('s', NewEvent('B', {}))
add_token(db, 'shop', stores=['shop'], may=['read'], expires=datetime(2400, 1, 1, tzinfo=UTC))
"""


@pytest.mark.parametrize(("client_version", "server_version"), PAIRS[:6])
def test_the_calls_that_0_2_0_added_work_between_releases(
    server: Server, connect: Callable[[str], Process], client_version: str, server_version: str
) -> None:
    server.start(server_version)
    client = connect(client_version)
    client(REDACT_AND_REPLACE)
    assert client("store.read('s').first().json()") == {"name": ""}
    assert client("[info.name for info in store.subscriptions()]") == ["new"]
    assert client("store.consume('new').get(60).type") == "B"
    assert client("[t.expires and t.expires.year for t in tokens(db)]") == [None, 2400]


RECOVER_AND_STAMP = """
store = db.create_store('shop')
db.store('shop', metadata={'user': 'ada'}).append('s', [NewEvent('E'), NewEvent('E')])
store.delete_stream('s')
store.recover_stream('s')
db.copy_store('shop', 'copied', frozen=True)
"""


@pytest.mark.parametrize(("client_version", "server_version"), [slow(*pair) for pair in PAIRS[:2]])
def test_the_calls_that_0_3_0_added_work_between_releases(
    server: Server, connect: Callable[[str], Process], client_version: str, server_version: str
) -> None:
    server.start(server_version)
    client = connect(client_version)
    client(RECOVER_AND_STAMP)
    assert client("[event.metadata['user'] for event in store.read('s')]") == ["ada", "ada"]
    with pytest.raises(Raised, match=r"^StoreFrozen:"):
        client("db.store('copied').append('s', NewEvent('E'))")


WORKER = """
import sqlite3
from pyesdb.projections import Projection
from pyesdb.worker import Worker

worker = Worker(URL, prefix='hall-')

@worker.consumer('confirmations', select.event_type('Booked'))
def confirm(store, event):
    store.append(event.stream, NewEvent('Confirmed'), command_id=event.effect_id('confirm'))

confirmed = Projection('confirmed', version=1)
confirmed.setup(lambda tx: tx.execute('CREATE TABLE IF NOT EXISTS confirmed (booking TEXT)'))
confirmed.reset(lambda tx: tx.execute('DELETE FROM confirmed'))
confirmed.on('Confirmed')(lambda tx, e: tx.execute('INSERT INTO confirmed VALUES (?)', (e.stream,)))
worker.projection(confirmed, into=MODEL)
"""


@pytest.mark.parametrize(
    ("release", "server_version"),
    [
        (LATEST, "today"),
        slow(LATEST, LATEST),
        rare("11d2fca5", "today"),
        rare("11d2fca5", "11d2fca5"),
        rare("c22b414e", "today"),
        rare("c22b414e", "c22b414e"),
    ],
)
def test_workers_of_both_releases_continue_each_others_work(
    server: Server,
    connect: Callable[[str], Process],
    tmp_path: Path,
    release: str,
    server_version: str,
) -> None:
    """Each worker continues the other's subscription and read model, and repeats no event."""
    server.start(server_version)
    workers, model = [connect(release), connect("today")], tmp_path / "read.db"
    for worker in workers:
        worker(f"URL, MODEL = {server.url()!r}, {str(model)!r}" + WORKER)
    bookings = [f"booking-{number}" for number in range(4)]
    with pyesdb.open(server.url(), timeout=60) as db:
        hall = db.create_store("hall-bern")
        for booking, worker in zip(bookings, workers * 2, strict=True):
            hall.append(booking, pyesdb.NewEvent("Booked"))
            worker("worker.run_until_idle(db)")
            assert [event.type for event in hall.read(booking)] == ["Booked", "Confirmed"]
        assert len(hall.read_all().to_list()) == 2 * len(bookings)
    with closing(sqlite3.connect(model)) as connection:
        assert [row[0] for row in connection.execute("SELECT * FROM confirmed")] == bookings


def test_a_released_server_refuses_a_new_query_or_request_clearly(
    server: Server, tmp_path: Path
) -> None:
    server.start("a22f5762")
    with pyesdb.open(server.url()) as db:
        with pytest.raises(pyesdb.NewerFormat, match=r"too old for the call Previews\. .* Upgrade"):
            db.store()._ask(Previews())
        with pytest.raises(pyesdb.NewerFormat, match="too old for the call SumUpStores"):
            db._backend.administer(SumUpStores())
        refusals: dict[str, str] = {}
        for example in EXAMPLES:
            try:
                example.run(db, example.fill("STORE", "shop"), tmp_path)
            except pyesdb.NewerFormat as error:
                refusals[example.method] = str(error)
        assert "too old for the call EraseFromTrash" in refusals["erase_from_trash"]
        assert db.store().append("s", pyesdb.NewEvent("E")).version == 0


def test_a_released_server_cannot_defer_and_a_released_consumer_gets_deferred_events(
    server: Server, connect: Callable[[str], Process]
) -> None:
    server.start("a22f5762")
    with pyesdb.open(server.url(), timeout=60) as db:
        store = db.store()
        store.append("s", [pyesdb.NewEvent("E", n) for n in range(4)])
        store.save_subscription("sub", pyesdb.select.everything)
        with store.consume("sub") as consumer:
            event = consumer.get(60)
            with pytest.raises(pyesdb.NewerFormat, match="Upgrade the server"):
                consumer.defer(event, until=timedelta(days=1))
            consumer.ack(event)
        assert store.subscription_info("sub").deferred == 0
        server.kill()
        server.start("today")
        with store.consume("sub") as consumer:
            consumer.defer(consumer.get(60), until=datetime.max.replace(tzinfo=UTC))
            consumer.defer(consumer.get(60), until=timedelta(seconds=0.3))

    client = connect("a22f5762")
    client("consumer = db.store().consume('sub'); got = set()")
    client("for _ in 'ab': event = consumer.get(60); got.add(event.json()); consumer.ack(event)")
    assert client("got, consumer.get(0.01)") == ({2, 3}, None)
    assert client("consumer.flush(), db.store().subscription_info('sub').lag") == (None, 0)


def test_a_released_server_refuses_newer_arguments_and_a_released_client_reads_their_results(
    server: Server, connect: Callable[[str], Process]
) -> None:
    server.start("a22f5762")
    with pyesdb.open(server.url(), timeout=60) as db:
        store = db.store()
        store.append("kept", pyesdb.NewEvent("E"))
        store.set_stream_metadata("kept", max_count=5)
        reads = [
            lambda store: list(store.read_all(hidden=False)),
            lambda store: next(store.follow(hidden=False)),
            lambda store: store.consume("sub", hidden=False).get(60),
            lambda store: store.redact(1, data={"name": ""}, dry_run=True),
            lambda store: store.recover_stream("kept"),
            lambda store: db.copy_store(store.id, "copy", frozen=True),
        ]
        store.save_subscription("sub", pyesdb.select.everything)
        counter = pyesdb.Decider(initial=int, evolve=lambda count, _: count + 1)
        store.handle(counter, "counted", lambda _: pyesdb.NewEvent("E"), snapshot_every=1)
        assert store.list_snapshots()  # without the guard against redactions
        for call in NEWER_CALLS + reads:
            with pytest.raises(pyesdb.NewerFormat, match="too old"):
                call(store)
        server.kill()
        server.start("today")
        for call in NEWER_CALLS:
            call(store)

    client = connect("a22f5762")
    assert client("db.store().stream_info('unused').version") == -1
    assert client("db.store().subscription_info('custom').position") == 0
    assert client("db.store().consume('custom').get(60).stream") == "kept"


def test_a_released_server_accepts_classes_but_refuses_features_of_version_5(
    server: Server,
) -> None:
    server.start("c22b414e")
    with school.open_database(server.url()) as db:
        store, enrolled = db.store(), pyesdb.select.event_type(school.Enrolled)
        store.save_subscription("mails", pyesdb.select.event_type(school.Left))
        assert store.handle(school.places, enrolled, lambda _: school.Enrolled("a", "b")).state == 1
        with pytest.raises(pyesdb.NewerFormat, match="too old"):
            db.store(metadata={"user": "ada"}).append("s", pyesdb.NewEvent("E"))
        with pytest.raises(pyesdb.NewerFormat, match="too old"):
            store._submit(widen_subscription("mails", pyesdb.select.event_type("Left", "Gone")))
        assert not store.exists("s")


def test_a_worker_says_that_the_released_server_is_too_old(server: Server) -> None:
    server.start("a22f5762")
    worker = Worker(server.url())
    worker.consumer("notes", pyesdb.select.everything)(print)
    with pytest.raises(pyesdb.NewerFormat, match="too old"):
        worker.run()


LATER = datetime(2400, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize("release", [rare("a22f5762"), slow("4356f45f")])
def test_a_released_server_refuses_expiring_tokens_instead_of_making_them_permanent(
    server: Server, release: str
) -> None:
    server.start(release)
    with pyesdb.open(server.url(), timeout=60) as db:
        operations.add_token(db, "shop", stores=["*"], may=["read"], expires="never")
        before = operations.tokens(db)
        with pytest.raises(pyesdb.NewerFormat, match="too old"):
            operations.add_token(db, "new", stores=["*"], may=["read"], expires=LATER)
        with pytest.raises(pyesdb.NewerFormat, match="too old"):
            operations.rotate_token(db, "shop", expires=60)
        if release == "4356f45f":  # the first that restores tokens
            token = TokenDigest("new", bytes(32), ("*",), ("read",), None, LATER)
            record = backup_catalog.CatalogRecord(
                "", LATER, CatalogSummary(guarded=True, tokens=(token,), templates={})
            )
            with pytest.raises(pyesdb.NewerFormat, match="too old"):
                CatalogRestore(db, record, Outcome()).finish(has_failures=False)
        assert operations.tokens(db) == before
        assert [token.expires for token in before] == [None, None]


@pytest.mark.parametrize("release", [slow(LATEST), *map(rare, OLDER[1:])])
def test_a_released_client_lists_rotates_and_uses_expiring_tokens(
    server: Server, connect: Callable[[str], Process], release: str
) -> None:
    server.start("today")
    client = connect(release)
    client("from pyesdb.operations import rotate_token, tokens")
    with pyesdb.open(server.url(), timeout=60) as db:
        operations.add_token(db, "shop", stores=["*"], may=["read"], expires=LATER)
        brief = operations.add_token(db, "brief", stores=["*"], may=["read"], expires=1)
        assert client("[token.name for token in tokens(db)]") == ["brief", "root", "shop"]
        rotated = client("''.join(rotate_token(db, 'shop'))")
        assert operations.tokens(db)[-1].expires == LATER
    assert client(f"list(open({server.url(rotated)!r}, timeout=60).list_stores())") == ["default"]
    for call in "next(open({!r}, timeout=60).store().follow())", "open({!r}, timeout=60)":
        with pytest.raises(Raised, match=r"^Unauthenticated: .*'brief' expired at"):
            client(call.format(server.url(brief)))
    with pytest.raises(Raised, match=r"^ConflictError: .*new expiry"):
        client("rotate_token(db, 'brief')")


@pytest.mark.long
def test_backups_by_a_released_client_omit_expiring_tokens(
    server: Server, connect: Callable[[str], Process], tmp_path: Path
) -> None:
    server.start("today")
    client = connect("4356f45f")
    client("from pathlib import Path; from pyesdb.operations import back_up, catalog_record")
    with pyesdb.open(server.url(), timeout=60) as db:
        operations.add_token(db, "shop", stores=["*"], may=["read"], expires=LATER)
        database = backup_catalog.identity_of(db)
        operations.back_up(db, tmp_path / "new")
    assert client(f"[row.error for row in back_up(db, {str(tmp_path / 'old')!r})]") == [""]
    record = backup_catalog.read(tmp_path / "old", database)
    assert record is not None
    assert [token.name for token in record.catalog.tokens or ()] == ["root"]
    with pytest.raises(Raised, match=r"^NewerFormat:"):
        client(f"catalog_record.read(Path({str(tmp_path / 'new')!r}), {database!r})")


FAILING = """
store = db.store()
store.append('a', NewEvent('E'))
store.save_subscription('mail', pyesdb.select.everything)
with store.consume('mail') as consumer:
    consumer.nack(next(consumer), reason='down', delay=3600)
"""


@pytest.mark.parametrize(
    ("version", "expected"), [("today", (1, ["down"])), slow("efccb35e", (0, []))]
)
def test_only_a_current_server_lists_the_retries_of_a_released_consumer(
    server: Server, connect: Callable[[str], Process], version: str, expected: object
) -> None:
    server.start(version)
    released = connect("efccb35e")
    released(FAILING)
    assert released("store.subscription_info('mail').lag") == 1
    with pyesdb.open(server.url(), timeout=60) as db:
        info = db.store().subscription_info("mail")
    assert (info.retrying, [retry.reason for retry in info.retries]) == expected


@pytest.mark.parametrize("release", [slow("11d2fca5"), slow("a22f5762")])
def test_events_are_copied_on_an_older_server(server: Server, release: str) -> None:
    server.start(release)
    with pyesdb.open(server.url(), timeout=60) as db:
        source, target = db.store(), db.create_store("target")
        for stream in "abcabc":
            source.append(stream, pyesdb.NewEvent("E"))
        source.delete_stream("c")
        assert [copy_events(source, target).events for _ in range(2)] == [4, 0]
        assert [event.stream for event in target.read_all()] == [*"abab"]
        with pytest.raises(pyesdb.NewerFormat):
            target.append_many([pyesdb.Append("a", [], created=datetime.now(UTC))])


WAITING = """
import threading, time

store, events = db.store(), []
follower = store.follow(select.stream('cart-1'))
threading.Thread(target=events.extend, args=(follower,), daemon=True).start()

def wait_for(position, count):
    while follower.position < position or len(events) < count:
        time.sleep(0.01)
    return [event.position for event in events]
"""


@pytest.mark.parametrize(("client_version", "server_version"), PAIRS[:2])
def test_a_waiting_follower_of_one_stream_works_between_releases(
    server: Server, connect: Callable[[str], Process], client_version: str, server_version: str
) -> None:
    server.start(server_version)
    with pyesdb.open(server.url(), timeout=60) as db:
        db.store().append("other", pyesdb.NewEvent("E"))
        client = connect(client_version)
        client(WAITING)
        for stream, positions in ("other", []), ("cart-1", [3]), ("other", [3]), ("cart-1", [3, 5]):
            head = db.store().append(stream, pyesdb.NewEvent("E")).position
            assert client(f"wait_for({head}, {len(positions)})") == positions
