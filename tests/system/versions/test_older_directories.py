"""What a release wrote is whole today: directories, backups, exports, cursors, read models."""

from __future__ import annotations

import pickle
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.operations import doctor, verify_catalog
from pyesdb.runtime.telemetry.clock import set_source
from pyesdb.transfer import export_events, import_events
from tests.support.cli.fixtures import run_here
from tests.support.contract.erasing import found
from tests.support.versions.fixtures import (
    BEFORE_THIS_FORMAT,
    LATEST_FIRST,
    RELEASES,
    Process,
    Raised,
    Start,
    rare,
)

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

WRITE = """
import pickle
from pathlib import Path
from uuid import UUID
from pyesdb.operations import back_up
from pyesdb.transfer import export_events

db = open(BASE, durability='os')
store = db.store()
for n in range(30):
    event = NewEvent('Counted', {'n': n}, tags=[f't-{n % 3}'], metadata={'by': 'older'})
    store.append(f's-{n % 4}', event)
store.append('bytes', NewEvent('Scanned', b'\\x00\\xff', content_type='image/png'))
store.append('once', NewEvent('E', id=UUID(int=1)), command_id=UUID(int=2), tracking=('feed', 9))
store.set_stream_metadata('s-1', max_count=5, custom={'owner': 'ops'})
store.truncate_stream('s-2', before_version=2)
store.append('deleted', NewEvent('E')); store.delete_stream('deleted')
store.append('tomb', NewEvent('E')); store.tombstone_stream('tomb')
store.record_snapshot('sum', 's-0', 3, {'sum': 12})

store.save_subscription('sub', select.everything, max_retries=3, ack_timeout=600, order='none')
consumer = store.consume('sub'); consumer.__enter__()
consumer.ack(consumer.get(5))
consumer.nack(consumer.get(5), 'park', reason='broken')
consumer.flush()
in_flight = consumer.get(5).position

db.save_template('audited', max_age=86400, tags=['audited'], description='kept for a day')
db.create_store('of-template', template='audited').append('s', NewEvent('E'))
db.create_store('limited', max_events=3, max_event_bytes=100, indexed_payload=['n'])
db.store('limited').append('s', NewEvent('E', {'n': 7}))
db.create_store('frozen').append('s', NewEvent('E')); db.freeze_store('frozen')
db.create_store('removed').append('s', NewEvent('E')); db.remove_store('removed')
db.create_store('erased'); db.remove_store('erased', purge=True)
db.copy_store('default', 'copied', select=select.tags('t-1'))
db.backup_store('default', BASE + '.backup')
for kind in ('jsonl', 'cloudevents'):
    export_events(store, BASE + '.' + kind, format=kind)
back_up(db, BASE + '.backups')
cursors = [store.read('bytes').first().cursor, db.store('limited').read('s').first().cursor]
Path(BASE + '.cursors').write_bytes(pickle.dumps(cursors))
"""

PROJECT = """
from pyesdb.projections import Projection

totals = Projection('totals')

@totals.setup
def table(tx):
    tx.execute('CREATE TABLE IF NOT EXISTS total (stream TEXT PRIMARY KEY, sum INT)')

@totals.on('Counted')
def counted(tx, event):
    into = 'INSERT INTO total VALUES (?, ?) ON CONFLICT DO UPDATE SET sum = sum + excluded.sum'
    tx.execute(into, (event.stream, event.json()['n']))

with open(BASE, durability='os') as db:
    db.store().append(f's-{len(list(db.store().streams()))}', [NewEvent('Counted', {'n': 5})] * 3)
    totals.catch_up(db.store(), BASE + '.totals')
"""

RECORD = """
from uuid import UUID
from eventsourcing.persistence import StoredEvent
from pyesdb.eventsourcing import PyesdbApplicationRecorder, PyesdbDatastore

datastore = PyesdbDatastore(BASE, 'school', durability='os')
recorder = PyesdbApplicationRecorder(datastore)
at = len(recorder.select_events(UUID(int=1)))
recorder.insert_events([StoredEvent(UUID(int=1), at + n, 'T', b'{}') for n in (1, 2)])
found = [(e.originator_version, e.topic) for e in recorder.select_events(UUID(int=1))]
datastore.close()
"""


@pytest.fixture(params=LATEST_FIRST)
def older(request: pytest.FixtureRequest, start: Start, data_dir: Path) -> Process:
    """A process of each release. It has written a directory with everything, and was killed."""
    process = start(request.param)
    process(f"BASE = {str(data_dir)!r}")
    process(WRITE)
    process.kill()
    return process


@pytest.fixture
def an_hour_later() -> Iterator[None]:
    """For this process: the leases of one that was killed have run out."""
    set_source(lambda: time.time_ns() + 3600 * 10**9)
    yield
    set_source(None)


def whole(db: pyesdb.Database) -> None:
    for store_id in db.list_stores():
        assert db.store(store_id).verify().problems == ()
    assert verify_catalog(db).problems == ()


@pytest.mark.parametrize("older", RELEASES, indirect=True)
@pytest.mark.usefixtures("older", "an_hour_later")
def test_an_older_directory_is_complete_and_stays_writable(data_dir: Path) -> None:
    with pyesdb.open(data_dir) as db:
        store = db.store()
        counted = list(store.read_all(select=pyesdb.select.event_type("Counted")))
        assert {e.json()["n"] for e in counted} >= set(range(22, 30))
        assert {e.metadata["by"] for e in counted} == {"older"}
        assert store.read("bytes").to_list()[0].data == b"\x00\xff"
        assert store.tracked("feed") == 9
        assert store.stream_info("s-1").custom == {"owner": "ops"}
        assert store.stream_info("s-2").first_version == 2
        assert (store.stream_info("deleted").state, store.stream_info("tomb").state) == (
            "deleted", "tombstoned",
        )  # fmt: skip
        assert store.load("s-0", source="sum").snapshot.json() == {"sum": 12}
        assert store.append("s-0", NewEvent("Counted", {"n": 30})).version == 8

        assert [parked.reason for parked in store.parked("sub")] == ["broken"]
        positions = [e.position for e in store.read_all()]
        with store.consume("sub") as consumer:
            rest = []
            while len(rest) < len(positions) - 2:
                event = consumer.get(30)
                assert event is not None
                rest.append(event.position)
                consumer.ack(event)
        assert len(set(rest)) == len(rest)

        assert list(db.templates()["audited"]["tags"]) == ["audited"]
        assert db.get_store_config("of-template").description == "kept for a day"
        limited = db.store("limited")
        assert limited.read_all(select=pyesdb.select.payload({"n": 7})).first() is not None
        with pytest.raises(pyesdb.LimitExceeded):
            limited.append("s", [NewEvent("E") for _ in range(3)])
        with pytest.raises(pyesdb.StoreFrozen):
            db.store("frozen").append("s", NewEvent("E"))
        db.thaw_store("frozen")
        assert db.store("frozen").append("s", NewEvent("E")).version == 1
        assert [trashed.store_id for trashed in db.trash()] == ["removed"]
        assert db.recover_store("removed").version("s") == 0
        with pytest.raises(pyesdb.StoreNotFound):
            db.store("erased").version("s")
        assert len(list(db.store("copied").read_all())) > 0
        whole(db)
    assert "problem" not in {finding.level for finding in doctor(data_dir).findings}


def streams(store: pyesdb.Store) -> dict[str, list[tuple[object, ...]]]:
    """What can be read, by stream: an export has nothing else."""
    return {
        stream: [(e.id, e.type, e.data, e.tags) for e in store.read(stream)]
        for stream in sorted(store.streams())
    }


def test_older_backups_and_exports_are_accepted(older: Process, data_dir: Path) -> None:
    with pyesdb.open(data_dir) as db:
        wanted = streams(db.store())
        assert streams(db.restore_backup(f"{data_dir}.backup", as_="restored")) == wanted
        for kind in ("jsonl", "cloudevents"):
            imported = db.create_store(f"from-{kind}")
            import_events(imported, f"{data_dir}.{kind}")
            assert streams(imported) == wanted
        whole(db)


@pytest.mark.usefixtures("older")
def test_older_cursors_stay_valid(data_dir: Path) -> None:
    of_default, of_limited = pickle.loads(Path(f"{data_dir}.cursors").read_bytes())
    with pyesdb.open(data_dir) as db:
        with db.store().follow(after=of_default) as follower:
            assert next(follower).stream == "once"
        db.store("limited").append("later", NewEvent("E"))
        with db.store("limited").follow(after=of_limited) as follower:
            assert next(follower).stream == "later"
        with pytest.raises(pyesdb.HistoryChanged), db.store().follow(after=of_limited) as follower:
            next(follower)


@pytest.mark.usefixtures("older")
def test_everything_is_restored_from_older_backups(data_dir: Path) -> None:
    target = f"{data_dir}.restored"
    answer = run_here("store", "restore", "--from", f"{data_dir}.backups", "--data", target)
    assert answer.code == 0, answer
    with pyesdb.open(data_dir) as before, pyesdb.open(target) as after:
        assert list(after.list_stores()) == list(before.list_stores())
        for store_id in before.list_stores():
            assert streams(after.store(store_id)) == streams(before.store(store_id))
        whole(after)


@pytest.mark.parametrize("release", [BEFORE_THIS_FORMAT, rare("a22f5762")])
def test_a_release_refuses_a_directory_after_the_current_code_has_upgraded_it(
    start: Start, data_dir: Path, release: str
) -> None:
    """Today reads beside it, upgrades the directory after it, and is then refused by it.

    The way back is an export.
    """
    released, backup = start(release), f"{data_dir}.backup"
    released(f"db = open({str(data_dir)!r}, durability='os'); store = db.store()")
    released("store.append('s', NewEvent('E')); store.save_subscription('sub', select.everything)")
    with pytest.raises(pyesdb.DatabaseLocked, match="Nothing was changed"):
        pyesdb.open(data_dir)
    with pyesdb.open(data_dir, read_only=True) as db:
        assert db.store().subscription_info("sub").lag == 1
    released("db.close()")
    with pyesdb.open(data_dir) as db:
        with db.store().consume("sub") as consumer:  # the store's first entry after the upgrade
            consumer.defer(consumer.get(60), until=timedelta(days=1))
        assert db.store().subscription_info("sub").deferred == 1
        db.backup_store("default", backup)
        export_events(db.store(), f"{backup}.jsonl")
        whole(db)
    for read_only in True, False:
        with pytest.raises(Raised, match=r"NewerFormat: .*upgrade pyesdb"):
            released(f"open({str(data_dir)!r}, read_only={read_only})")
    released(f"db = open({f'{data_dir}.other'!r}, durability='os')")
    with pytest.raises(Raised, match=r"NewerFormat: .*upgrade pyesdb"):
        released(f"db.restore_backup({backup!r}, as_='x')")
    released("from pyesdb.transfer import import_events")
    released(f"import_events(db.store(), {f'{backup}.jsonl'!r})")
    assert released("[event.type for event in db.store().read('s')]") == ["E"]
    released("db.close()")


@pytest.mark.parametrize("older", ["1a16b51"], indirect=True)
def test_a_current_backup_is_refused_by_the_released_version(
    older: Process, start: Start, data_dir: Path
) -> None:
    """The way back is an export: its form has not changed."""
    target = f"{data_dir}.today"
    with pyesdb.open(data_dir) as db:
        db.backup_store("default", f"{target}.backup")  # nothing was written to it since
        wanted = sum(map(len, streams(db.store()).values()))  # without what is hidden
        export_events(db.store(), f"{target}.jsonl")
    back = start("1a16b51")
    back("from pyesdb.transfer import import_events")
    back(f"db = open({f'{target}.older'!r}, durability='os')")
    with pytest.raises(Raised, match=r"NewerFormat: .*upgrade pyesdb"):
        back(f"db.restore_backup({f'{target}.backup'!r}, as_='x')")
    back(f"import_events(db.create_store('x'), {f'{target}.jsonl'!r})")
    assert back("len(list(db.store('x').read_all()))") == wanted
    back("db.close()")
    assert older.ended


@pytest.mark.parametrize("release", LATEST_FIRST)
def test_older_read_models_and_aggregates_continue(
    start: Start, data_dir: Path, release: str
) -> None:
    for turn, version in enumerate((release, release, "today", "today"), 1):
        process = start(version)
        process(f"BASE = {str(data_dir)!r}")
        process(PROJECT)
        with closing(sqlite3.connect(f"{data_dir}.totals")) as file:
            assert file.execute("SELECT sum FROM total").fetchall() == [(15,)] * turn
        process(RECORD)
        assert process("found") == [(n, "T") for n in range(1, 2 * turn + 1)]


def test_events_that_would_be_refused_today_are_kept(start: Start, data_dir: Path) -> None:
    """Data that was declared as JSON and is not: nobody looked."""
    older = start("1a16b51")
    older(f"db = open({str(data_dir)!r}, durability='os'); store = db.create_store('odd')")
    for data in (b"{no json", b"", b"NaN", b"\xff"):
        event = f"NewEvent('Odd', {data!r}, content_type='application/json')"
        older(f"store.append('s', {event})")
    older("from pyesdb.transfer import export_events")
    older(f"export_events(store, {str(data_dir)!r} + '.jsonl')")
    older("db.close()")
    with pyesdb.open(data_dir) as db:
        wanted = streams(db.store("odd"))
        assert [row[2] for row in wanted["s"]] == [b"{no json", b"", b"NaN", b"\xff"]
        db.create_store("imported")
        import_events(db.store("imported"), f"{data_dir}.jsonl")
        export_events(db.store("odd"), f"{data_dir}.today.jsonl")
        db.create_store("again")
        import_events(db.store("again"), f"{data_dir}.today.jsonl")
        copied = db.copy_store("odd", "copied")
        for store in (db.store("imported"), db.store("again"), copied):
            assert streams(store) == wanted
        whole(db)


def test_a_backup_of_the_first_release_needs_a_rewrite(start: Start, data_dir: Path) -> None:
    older, target = start("1a16b51"), f"{data_dir}.backup"
    older(f"db = open({str(data_dir)!r}, durability='os'); store = db.create_store('used')")
    older("store.append('s', [NewEvent('E') for _ in range(3)])")
    older("store.truncate_stream('s', before_version=2); store.scavenge()")
    older(f"db.backup_store('used', {target!r}); db.close()")
    with pyesdb.open(data_dir) as db:
        assert db.restore_backup(target, as_="again").stats().needs_rewrite


def test_a_backup_contains_no_data_that_an_older_version_had_scavenged(
    start: Start, data_dir: Path
) -> None:
    """Its scavenge left the removed events in free pages of the file."""
    older = start("1a16b51")
    older(f"db = open({str(data_dir)!r}, durability='os'); store = db.create_store('used')")
    older("store.append('s', [NewEvent('E', 'needle ' * 500) for _ in range(300)])")
    older("store.append('s', NewEvent('E', 'kept'))")
    older("store.truncate_stream('s', before_version=300); store.scavenge(); db.close()")
    target = Path(f"{data_dir}.backup")
    assert found(data_dir, marker="needle needle")
    with pyesdb.open(data_dir) as db:
        db.backup_store("used", target)
        assert [e.json() for e in db.restore_backup(target, as_="again").read("s")] == ["kept"]
    assert found(target, marker="needle needle") == {}


@pytest.mark.encryption
@pytest.mark.parametrize("release", RELEASES)
def test_older_encrypted_stores_open_with_their_key(
    start: Start, data_dir: Path, release: str
) -> None:
    config = "config={'encryption': {'key': {'secret': 'a1' * 32}.get}}, durability='os'"
    older, today = start(release), start("today")
    older(f"db = open({str(data_dir)!r}, {config})")
    older("db.create_store('secret').append('s', NewEvent('E', 'needle')); db.close()")
    today(f"db = open({str(data_dir)!r}, {config})")
    assert today("db.store('secret').append('s', NewEvent('E')).version") == 1
    assert today("[e.version for e in db.store('secret').read('s')]") == [0, 1]
    today("from datetime import timedelta; store = db.store('secret')")
    today("store.save_subscription('sub', select.everything)")
    today("with store.consume('sub') as c: c.defer(c.get(60), until=timedelta(days=1))")
    assert today("store.subscription_info('sub').deferred, store.verify().ok") == (1, True)
    today("db.close()")
    with pyesdb.open(data_dir) as db, pytest.raises(pyesdb.AccessDenied):
        db.store("secret").version("s")
