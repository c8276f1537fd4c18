"""Clients of the latest release use today's server, and today's clients use its server."""

import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.transfer import copy_events
from tests.support.cluster.ports import free_ports
from tests.support.server.serve_command import SERVE
from tests.support.versions.fixtures import (
    LATEST,
    Process,
    Raised,
    Sources,
    Start,
)
from tests.support.worker import renaming
from tests.support.worker.harness import Harness

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

both_directions = pytest.mark.parametrize(
    ("client_version", "server_version"), [(LATEST, "today"), ("today", LATEST)]
)


class Server:
    """`pyesdb serve` of one version at a time, always on the same directory and port."""

    def __init__(self, data: Path, sources: Sources, released: Process) -> None:
        self._data, self._sources = data, sources
        self._process: subprocess.Popen[str] | None = None
        (self.port,) = free_ports(1)
        # the release creates the directory, because it may not know a newer format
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
    server = Server(data_dir, sources, start(LATEST))
    yield server
    server.kill()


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


@both_directions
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


@both_directions
def test_a_long_read_works_between_releases(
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


@pytest.mark.parametrize("client_version", [LATEST, "today"])
def test_a_follower_continues_across_an_upgrade_and_a_downgrade_of_its_server(
    server: Server,
    connect: Callable[[str], Process],
    client_version: str,
    data_dir: Path,
) -> None:
    """The way back is a copy of the directory from before the upgrade."""
    server.start(LATEST)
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
    for number, version in enumerate([LATEST, "today"], 1):
        server.start(version)
        append_and_follow(number)
        server.kill()


def test_no_metric_was_removed(server: Server, connect: Callable[[str], Process]) -> None:
    opener = build_opener(ProxyHandler({}))
    opener.addheaders = [("Authorization", f"Bearer {server.token}")]
    metrics: dict[str, set[str]] = {}
    for version in LATEST, "today":
        server.start(version)
        connect(version)("db.store().append('s', NewEvent('E')); db.close()")
        with opener.open(f"http://127.0.0.1:{server.port}/metrics", timeout=60) as answer:
            lines = answer.read().decode().splitlines()
        metrics[version] = {line for line in lines if line.startswith("# TYPE pyesdb")}
        server.kill()
    assert len(metrics[LATEST]) > 10
    assert metrics[LATEST] <= metrics["today"]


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


PURGE = """
for name in 'acme', 'bern':
    db.create_store(name).append('s', NewEvent('E'))
    db.copy_store(name, f'{name}-ticket')
db.create_store('single')
db.remove_store('single', purge=True)
"""


@both_directions
def test_a_purge_between_releases_refuses_keeps_or_erases_the_copies(
    server: Server, connect: Callable[[str], Process], client_version: str, server_version: str
) -> None:
    server.start(server_version)
    client = connect(client_version)
    client(PURGE)
    with pytest.raises(Raised, match=r"^ConflictError: .*acme-ticket"):
        client("db.remove_store('acme', purge=True)")
    client("db.remove_store('acme', purge=True, with_copies=False)")
    client("db.remove_store('bern', purge=True, with_copies=True)")
    assert client("list(db.list_stores())") == ["acme-ticket", "default"]


@both_directions
def test_deferring_erasing_and_sql_work_between_releases(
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


@both_directions
def test_redactions_and_replaced_subscriptions_work_between_releases(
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


@both_directions
def test_recoveries_and_the_metadata_of_a_handle_work_between_releases(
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
confirmed.owns('confirmed', store=None)
confirmed.on('Confirmed')(lambda tx, e: tx.execute('INSERT INTO confirmed VALUES (?)', (e.stream,)))
worker.projection(confirmed, into=MODEL)
"""


@pytest.mark.parametrize("server_version", ["today", LATEST])
def test_workers_of_both_releases_continue_each_others_work(
    server: Server,
    connect: Callable[[str], Process],
    tmp_path: Path,
    server_version: str,
) -> None:
    """Each worker continues the other's subscription and read model, and repeats no event."""
    server.start(server_version)
    workers, model = [connect(LATEST), connect("today")], tmp_path / "read.db"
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


def test_a_renaming_and_a_removal_work_on_a_released_server(server: Server) -> None:
    server.start(LATEST)
    with pyesdb.open(server.url(), timeout=60) as db:
        rig = Harness(db, server.url(), Path(), is_async=False)
        new = renaming.skip(rig, "t-1")
        new.run_until_idle()
        assert new.behind("mails") == []
        assert rig.worker().remove_consumer("mails") == ["t-1"]
        assert db.store("t-1").subscriptions() == []
        with pytest.raises(pyesdb.SubscriptionAlreadyExists):
            new.run_until_idle()


LATER = datetime(2400, 1, 1, tzinfo=UTC)


def test_a_released_client_lists_rotates_and_uses_expiring_tokens(
    server: Server, connect: Callable[[str], Process]
) -> None:
    server.start("today")
    client = connect(LATEST)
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


@both_directions
def test_hidden_events_between_releases(
    server: Server, connect: Callable[[str], Process], client_version: str, server_version: str
) -> None:
    server.start(server_version)
    client = connect(client_version)
    client("store = db.store(); store.append('a', NewEvent('E')); store.append('b', NewEvent('E'))")
    client("store.delete_stream('a'); store.save_subscription('sub', pyesdb.select.everything)")
    for reader in "store.read_all()", "store.follow()", "store.consume('sub')":
        assert client(f"next(iter({reader})).stream") == "b"


@both_directions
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


def test_a_server_of_the_release_takes_emptied_and_revived_streams(server: Server) -> None:
    total = pyesdb.Decider(initial=int, evolve=lambda sum_, event: sum_ + event.json(), version=1)
    server.start(LATEST)
    with pyesdb.open(":memory:") as here, pyesdb.open(server.url(), timeout=60) as there:
        source, target = here.store(), there.create_store("target")
        then = datetime(2021, 3, 4, tzinfo=UTC)
        for stream in "revived", "emptied":
            source.append_many([pyesdb.Append(stream, pyesdb.NewEvent("T", 1), created=then)])
        source.delete_stream("revived")
        source.append_many([pyesdb.Append("revived", pyesdb.NewEvent("T", 2), created=then)])
        source.handle(total, "emptied", lambda _: pyesdb.NewEvent("T", 4), snapshot_every=1)
        source.truncate_stream("emptied", before_version=2)
        assert [copy_events(source, target).events for _ in range(2)] == [1, 0]
        assert [(e.version, e.created) for e in target.read_all(hidden=False)] == [(1, then)]
        assert copy_events(target, here.create_store("back")).events == 1
    server.kill()
    server.start("today")
    with pyesdb.open(server.url(), timeout=60) as there:
        states = [there.store("target").state(total, name) for name in ("revived", "emptied")]
        assert [(result.state, result.version) for result in states] == [(2, 1), (5, 1)]
