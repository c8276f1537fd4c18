"""Followers below their faces: nobody is missed, nobody is woken for nothing, nobody is in the way.

Where a test needs a moment, it makes it: a commit between a look and a wait, a look of the poller.
"""

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.api.following import FollowState
from pyesdb.embedded.store import EmbeddedStore
from pyesdb.engine.node.upkeep import poller
from pyesdb.engine.sqlite.files import content_stamp
from pyesdb.model.calls import queries
from pyesdb.runtime.concurrency.signals import HeadSignal, Signal, SyncWaiter
from tests.support.contract.following import taken
from tests.support.contract.tools import new_events, one, output_of, positions
from tests.support.own_thread import patch_own_thread
from tests.support.scale.tools import let_rest, node_of, store_files, threads

pytestmark = pytest.mark.usefixtures("unrecorded")  # many events, and nothing new for the machine
SOON_S = 60.0


@pytest.fixture
def database(tmp_path: Path) -> Iterator[pyesdb.Database]:
    with pyesdb.open(tmp_path / "data", durability="os") as opened:
        yield opened


@pytest.fixture
def store(database: pyesdb.Database) -> pyesdb.Store:
    return database.store()


def runtime_of(store: Any) -> Any:
    return store._store().runtime


def waiting(follower: Any, action: Any) -> list[Any]:
    """What a follower that waits without a limit gets when something is done meanwhile, if that
    wakes it: an event, None when it was stopped because nothing did, or an error.
    """
    found: list[Any] = []

    def read() -> None:
        try:
            found.append(follower.get())
        except pyesdb.PyesdbError as error:
            found.append(error)

    reading = threading.Thread(target=read)
    reading.start()
    while not follower._follow.store.changes.is_watched and reading.is_alive():
        time.sleep(0.001)
    action()
    reading.join(SOON_S)
    if reading.is_alive():
        follower.stop()
    reading.join()
    return found


def following(store: Any, select: Any = None, *, system: bool = False) -> FollowState:
    return FollowState(store, 0, select, store.ask(queries.Head()), system=system)


def fill(follow: FollowState) -> None:
    """Fetch the next part, as a follower does."""
    store: Any = follow.store
    query, failures = follow.next_query()
    follow.put(store.ask(query), failures)


def drained(follow: FollowState, into: list[Any] | None = None) -> list[Any]:
    found: list[Any] = [] if into is None else into
    while follow.is_behind:
        scanned = follow.scanned
        fill(follow)
        assert follow.scanned > scanned or not follow.is_behind
        while (event := follow.take()) is not None:
            found.append(event)
    return found


# -- signals


def test_a_commit_between_the_poll_and_the_wait_is_not_missed(
    store: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    follower = store.follow()
    assert follower.get(0) is None
    head = runtime_of(store).changes.head

    def add(waiter: Any) -> None:
        store.append("a", one())
        HeadSignal.add(head, waiter)

    monkeypatch.setattr(head, "add", add)
    waits = []
    monkeypatch.setattr(SyncWaiter, "wait", lambda _, timeout_s: waits.append(timeout_s))
    event = follower.get(SOON_S)
    assert event is not None
    assert event.position == 1
    assert waits == []


def test_a_commit_after_the_registration_wakes_the_follower(
    store: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    follower = store.follow()
    wait = SyncWaiter.wait

    def append_and_wait(waiter: SyncWaiter, timeout_s: float | None) -> bool:
        store.append("a", one())
        return wait(waiter, timeout_s)

    monkeypatch.setattr(SyncWaiter, "wait", append_and_wait)
    event = follower.get(SOON_S)
    assert event is not None


def test_a_removal_between_the_poll_and_the_wait_is_not_missed(
    database: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = database.create_store("going")
    follower = store.follow()
    head = runtime_of(store).changes.head

    def add(waiter: Any) -> None:
        database.remove_store("going")
        HeadSignal.add(head, waiter)

    monkeypatch.setattr(head, "add", add)
    with pytest.raises(pyesdb.StoreRemoved):
        follower.get(SOON_S)


def test_followers_are_notified_after_the_commit(store: pyesdb.Store) -> None:
    """Who looks when he is told finds the event, whatever the leader does next."""
    runtime = runtime_of(store)
    found: list[int] = []

    class Looking:
        def wake(self) -> None:
            found.append(store.read_all().head)

    runtime.changes.head.add(Looking())
    store.append("a", one())
    assert found == [1]


def test_the_signalled_head_position_never_decreases() -> None:
    head = HeadSignal()
    head.on_commit(7)
    head.on_read(5)
    head.on_commit(6)
    assert head.position == 7
    head.on_read(9)
    head.on_commit(8)
    assert head.position == 9


def test_a_signal_wakes_each_waiter_once() -> None:
    signal, waiter = Signal(), SyncWaiter()
    signal.notify()
    signal.add(waiter)
    signal.notify()
    signal.notify()
    assert waiter.wait(0)
    assert not waiter.wait(0)
    signal.add(waiter)
    signal.discard(waiter)
    signal.notify()
    assert not waiter.wait(0)


class Failing:
    """One whose waking fails, as often as it is told to."""

    def __init__(self, *errors: BaseException) -> None:
        self.errors = list(errors)

    def wake(self) -> None:
        if self.errors:
            raise self.errors.pop()


def test_an_interrupted_notify_still_wakes_all_waiters() -> None:
    """A signal handler's exception, raised in whoever rings: those behind it are woken, too."""
    signal, waiter = Signal(), SyncWaiter()
    signal.add(Failing(KeyboardInterrupt()))
    signal.add(waiter)
    with pytest.raises(KeyboardInterrupt):
        signal.notify()
    assert waiter.wait(0)


def test_a_failing_waiter_does_not_fail_the_append(
    store: pyesdb.Store, caplog: pytest.LogCaptureFixture
) -> None:
    waiter = SyncWaiter()
    for one_of_them in (Failing(ValueError("broken")), waiter):
        runtime_of(store).changes.head.add(one_of_them)
    assert store.append("a", one()).position == 1
    assert waiter.wait(0)
    assert "broken" in caplog.text


def test_a_leader_interrupted_after_its_commit_still_wakes_the_followers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a poller, that would find it: the directory is ours alone."""
    with pyesdb.open(tmp_path / "own", exclusive=True) as database:
        store = database.store()
        store.append("a", one())
        head = runtime_of(store).changes.head

        def interrupted(_: int) -> None:
            monkeypatch.undo()
            raise KeyboardInterrupt

        def append() -> None:
            monkeypatch.setattr(head, "on_commit", interrupted)
            with pytest.raises(KeyboardInterrupt):
                store.append("a", one())

        (event,) = waiting(store.follow(after="end"), append)
        assert event is not None
        assert event.position == 2


def test_an_interrupted_notification_is_repeated_by_the_next_reader() -> None:
    head, waiter = HeadSignal(), SyncWaiter()
    head.add(Failing(KeyboardInterrupt(), KeyboardInterrupt()))
    with pytest.raises(KeyboardInterrupt):
        head.on_read(5)
    head.add(waiter)
    head.on_read(5)
    assert waiter.wait(0)


# -- the cursor


def test_the_page_size_of_a_follower_is_limited(store: pyesdb.Store) -> None:
    for _ in range(5):
        store.append("a", new_events(1000))
    follow = following(store._store())
    sizes = []
    while follow.is_behind:
        fill(follow)
        sizes.append(sum(1 for _ in iter(follow.take, None)))
    assert sum(sizes) == 5000
    assert max(sizes) <= 1024


@pytest.mark.parametrize("number", range(8))
def test_an_interrupted_read_skips_nothing(
    store: pyesdb.Store, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    """Raised before or behind the read of a piece, whichever piece it is."""
    for _ in range(3):
        store.append("a", new_events(1000))
    runtime = runtime_of(store)
    follow = following(store._store())
    ask, calls = runtime.ask_short, iter(range(100))

    def interrupted(*arguments: Any) -> Any:
        count = next(calls)
        answer = ask(*arguments) if number % 2 else None
        if count == number // 2:
            raise KeyboardInterrupt
        return ask(*arguments) if answer is None else answer

    monkeypatch.setattr(runtime, "ask_short", interrupted)
    found: list[Any] = []
    with pytest.raises(KeyboardInterrupt):
        drained(follow, found)
    drained(follow, found)
    assert positions(found) == list(range(1, 3001))


def test_streams_of_the_system_are_left_out_unless_asked_for(database: pyesdb.Database) -> None:
    node = node_of(database)
    catalog = EmbeddedStore(node, node.system, None)
    follow = following(catalog)
    assert drained(follow) == []
    assert follow.position == catalog.changes.head.position > 0
    assert "StoreCreated" in [e.type for e in drained(following(catalog, system=True))]


def test_a_rare_event_is_searched_in_short_reads(
    store: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.engine.store.reading.read.EXAMINED_MAX", 300)
    for _ in range(2):
        store.append("a", [*new_events(999), one("Rare")])
    follow = following(store._store(), select.event_type("Rare"))
    examined = []
    found = []
    while follow.is_behind:
        fill(follow)
        found += iter(follow.take, None)
        examined.append(follow.position)
    assert positions(found) == [1000, 2000]
    assert max(b - a for a, b in zip([0, *examined], examined, strict=False)) <= 300
    assert examined[-1] == 2000


def test_a_waiting_follower_holds_no_events_in_memory(store: pyesdb.Store) -> None:
    store.append("a", new_events(50))
    follower = store.follow()
    assert len(positions(iter(lambda: follower.get(0), None))) == 50
    assert len(follower._follow._events) == 0


def test_a_read_continues_after_its_store_was_closed_as_idle(store: pyesdb.Store) -> None:
    """Nothing of a follower belongs to a connection, between its pages."""
    store.append("a", new_events(300))
    follower = store.follow(select.stream("a"))
    found = [next(follower) for _ in range(64)]
    let_rest(store)
    found += iter(lambda: follower.get(0), None)
    assert positions(found) == list(range(1, 301))
    reading = store.read_all(select=select.stream("a"))
    found = [next(reading) for _ in range(64)]
    let_rest(store)
    assert positions([*found, *reading]) == list(range(1, 301))


def test_lag_is_known_before_the_first_step(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data") as database:
        database.store().append("a", new_events(10))
    with pyesdb.open(tmp_path / "data") as database:
        early, late = database.store().follow(after=3), database.store().follow(after="end")
        assert (early.lag, early.caught_up) == (7, False)
        assert (late.lag, late.caught_up) == (0, True)


# -- many followers


@pytest.mark.slow
def test_idle_followers_are_not_woken_and_hold_nothing(
    database: pyesdb.Database, store: pyesdb.Store, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    fills = []
    ask = EmbeddedStore.ask
    monkeypatch.setattr(
        EmbeddedStore, "ask", lambda s, query, *_: (fills.append(s), ask(s, query))[1]
    )
    query_store, turn = poller.StorePoller.query, threading.Lock()

    def query_in_turn(*args: Any) -> None:
        with turn:  # a visit that outlasts an earlier one leaves the store open until it is idle
            query_store(*args)

    monkeypatch.setattr(poller.StorePoller, "query", query_in_turn)
    store.append("a", one())

    async def main() -> None:
        async with await pyesdb.open_async(tmp_path / "data") as other:
            source = other.store()
            followers = [source.follow() for _ in range(1000)]
            for follower in followers:
                assert (await anext(follower)).position == 1
            tasks = [asyncio.create_task(anext(follower)) for follower in followers]
            while len(runtime_of(store).changes.head.waiting) < 1000:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            fills.clear()
            before = threads()
            for _ in range(100):  # 100 looks of the poller, and nobody commits
                node_of(database).poller.query(runtime_of(store))
            await asyncio.sleep(0)
            assert fills == []
            await asyncio.to_thread(let_rest, store)
            while store_files(tmp_path / "data"):  # noqa: ASYNC110  (the poller may look now)
                await asyncio.sleep(0.001)
            assert threads() <= before
            await source.append("a", one())
            assert {(await task).position for task in tasks} == {2}
            assert len(fills) == 1000

    asyncio.run(main())


@pytest.mark.slow
def test_stalled_followers_do_not_block_checkpoints(
    database: pyesdb.Database, store: pyesdb.Store
) -> None:
    """100 of 1,000 stop reading in the middle of a page: the log is moved into the file."""
    store.append("a", new_events(100))
    still = [store.follow() for _ in range(100)]
    followers = [store.follow(select.event_type("Happened")) for _ in range(900)] + still
    for follower in followers:
        next(follower)
    for _ in range(60):
        store.append("b", [NewEvent("B", {"text": "x" * 1000}) for _ in range(300)])
    for follower in followers[:900]:
        assert sum(1 for _ in iter(lambda: follower.get(0), None)) == 99  # noqa: B023
    runtime = runtime_of(store)
    assert len(runtime.queue._queued) == 0
    assert runtime.changes.head.waiting == {}
    connection = runtime.applier.file.connection
    pages, moved = connection.wal_checkpoint(mode=0)
    assert pages == moved
    assert [follower.position for follower in still] == [1] * 100
    assert sum(1 for _ in iter(lambda: still[0].get(0), None)) == 99 + 60 * 300


@pytest.mark.slow
def test_a_follower_thread_beside_a_writer_sees_every_position(store: pyesdb.Store) -> None:
    follower = store.follow()
    found: list[int] = []

    def read() -> None:
        found.extend(event.position for event in follower)

    reading = threading.Thread(target=read)
    reading.start()
    for number in range(2000):
        store.append(f"s-{number % 7}", one())
    last = store.append("end", one()).position
    while len(found) < (last or 0) and reading.is_alive():
        time.sleep(0.001)
    follower.stop()
    reading.join()
    assert found == list(range(1, 2002))


# -- other processes

APPENDING = """
import sys, pyesdb
with pyesdb.open(sys.argv[1]) as db:
    for n in range(int(sys.argv[2])):
        db.store().append("there", pyesdb.NewEvent("There", {"n": n}))
"""
REMOVING = """
import sys, pyesdb
with pyesdb.open(sys.argv[1]) as db:
    db.remove_store("going")
"""


@pytest.mark.slow
@pytest.mark.parametrize("selector", [None, select.stream("there")], ids=["all", "stream"])
def test_commits_of_another_process_are_followed(
    store: pyesdb.Store, tmp_path: Path, selector: Any
) -> None:
    follower = store.follow(selector)
    found: list[int] = []

    def read() -> None:
        found.extend(event.json()["n"] for _, event in zip(range(200), follower, strict=False))

    reading = threading.Thread(target=read)
    reading.start()
    output_of(APPENDING, str(tmp_path / "data"), "201")
    reading.join(SOON_S)
    follower.stop()
    assert found == list(range(200))


SLOW = """
import sys, time, apsw, pyesdb
from pyesdb.engine.sqlite import files

files.load_vfs()
base, slow = files.VFS, False

class File(apsw.VFSFile):
    def xSync(self, flags):
        super().xSync(flags)
        time.sleep(0.3 * slow)

class Disk(apsw.VFS):
    def __init__(self):
        super().__init__("slow", base)
    def xOpen(self, name, flags):
        return File(base, name, flags)

disk = Disk()
with pyesdb.open(sys.argv[1]) as db:
    files.VFS = "slow"
    db.store().append("s", pyesdb.NewEvent("First"))
    sys.stdin.readline()
    slow = True
    db.store().append("s", pyesdb.NewEvent("Second"))
    slow = False
    sys.stdin.readline()
"""


@pytest.mark.slow
def test_a_follower_gets_a_commit_that_becomes_visible_long_after_it_was_written(
    tmp_path: Path,
) -> None:
    """The log is written, then synced, and its commit is to be seen when that has ended."""
    data = tmp_path / "synced"
    with (
        pyesdb.open(data) as database,
        subprocess.Popen(
            [sys.executable, "-c", SLOW, str(data)], stdin=subprocess.PIPE, text=True
        ) as writer,
    ):
        assert writer.stdin is not None
        follower = database.store().follow()
        first = follower.get(SOON_S)
        found = waiting(follower, lambda: print("on", file=writer.stdin, flush=True))
        writer.stdin.close()
    assert first is not None
    assert [event and event.type for event in found] == ["Second"]
    assert writer.returncode == 0


@pytest.mark.slow
def test_a_nonblocking_get_sees_the_commits_of_other_processes(
    store: pyesdb.Store, tmp_path: Path
) -> None:
    follower = store.follow()
    assert follower.get(0) is None
    output_of(APPENDING, str(tmp_path / "data"), "3")
    assert positions(iter(lambda: follower.get(0), None)) == [1, 2, 3]

    async def main() -> None:
        async with await pyesdb.open_async(tmp_path / "data") as database:
            other = database.store().follow(after="end")
            assert await other.get(0) is None
            await asyncio.to_thread(output_of, APPENDING, str(tmp_path / "data"), "1")
            event = await other.get(0)
            assert event is not None
            assert event.position == 4

    asyncio.run(main())


def test_a_waiting_follower_gets_an_error_when_the_file_is_lost(
    database: pyesdb.Database, tmp_path: Path
) -> None:
    store = database.create_store("going")
    store.append("a", one())
    follower = store.follow(after="end")
    path = runtime_of(store).path
    ended = waiting(follower, lambda: path.rename(tmp_path / "elsewhere"))
    assert [type(error) for error in ended] == [pyesdb.StoreFailed]
    (tmp_path / "elsewhere").rename(path)
    store.append("a", one())
    assert positions(taken(follower, 1)) == [2]


@pytest.mark.slow
def test_a_removal_in_another_process_ends_a_follower(
    database: pyesdb.Database, tmp_path: Path
) -> None:
    follower = database.create_store("going").follow()
    ended: list[BaseException] = []

    def read() -> None:
        try:
            follower.get(SOON_S)
        except pyesdb.PyesdbError as error:
            ended.append(error)

    reading = threading.Thread(target=read)
    reading.start()
    output_of(REMOVING, str(tmp_path / "data"))
    reading.join()
    assert [type(error) for error in ended] == [pyesdb.StoreRemoved]


def test_an_exclusive_database_starts_no_poller(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "own", exclusive=True) as database:
        runtime_of(database.store()).changes.head.add(SyncWaiter())
        assert "pyesdb-poll" not in [thread.name for thread in threading.enumerate()]


def test_a_removal_ends_a_follower_without_a_poller(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "own", exclusive=True) as database:
        follower = database.create_store("going").follow()
        head = runtime_of(database.store("going")).changes.head
        ended: list[BaseException] = []

        def read() -> None:
            try:
                next(follower)  # a timeout would wake it, too
            except pyesdb.PyesdbError as error:
                ended.append(error)

        reading = threading.Thread(target=read, daemon=True)
        reading.start()
        while not head.waiting:
            time.sleep(0.001)
        database.remove_store("going")
        reading.join(SOON_S)
        assert [type(error) for error in ended] == [pyesdb.StoreRemoved]
        follower.stop()


def test_an_idle_store_is_closed_again_after_a_poll(store: pyesdb.Store, tmp_path: Path) -> None:
    store.append("a", one())
    store._store().node.poller.query(runtime_of(store))
    assert store_files(tmp_path / "data") != []
    let_rest(store)
    store._store().node.poller.query(runtime_of(store))
    assert store_files(tmp_path / "data") == []


def test_a_store_that_becomes_idle_during_a_poll_is_closed_after_it(
    store: pyesdb.Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.append("a", one())
    runtime = runtime_of(store)
    real = runtime.poll

    def look() -> None:
        let_rest(store)
        real()

    monkeypatch.setattr(runtime, "poll", look)
    store._store().node.poller.query(runtime_of(store))
    assert store_files(tmp_path / "data") == []
    monkeypatch.undo()
    assert list(store.read("a"))
    store._store().node.poller.query(runtime_of(store))
    assert store_files(tmp_path / "data") != []  # it is in use again


HOLDING = """
import fcntl, sys
with open(sys.argv[1], "r+b") as file:
    fcntl.lockf(file, fcntl.LOCK_EX, 1, 1)
    print("locked", flush=True)
    sys.stdin.readline()
"""


@pytest.mark.slow
def test_a_store_counts_as_possibly_written_while_another_process_holds_its_lock_file(
    store: pyesdb.Store, tmp_path: Path
) -> None:
    store.append("s", one())
    lock = next((tmp_path / "data" / "locks").glob(f"{store.id}.lock"))
    runtime = runtime_of(store)
    assert not runtime.files.may_be_written()
    with subprocess.Popen(
        [sys.executable, "-c", HOLDING, str(lock)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as holding:
        assert holding.stdout is not None
        assert holding.stdout.readline() == "locked\n"
        assert runtime.files.may_be_written()
        holding.communicate("end\n")
    assert not runtime.files.may_be_written()
    with pyesdb.open(tmp_path / "data", read_only=True) as reading:
        assert runtime_of(reading.store()).files.may_be_written()  # it cannot tell


@pytest.mark.slow
def test_polling_an_idle_store_leaves_its_files_unchanged(data_dir: Path) -> None:
    """Else each look of the poller would make the next one necessary."""
    append = "import os, sys, pyesdb; s = pyesdb.open(sys.argv[1]).create_store('a')"
    dying = f"{append}; s.append('s', pyesdb.NewEvent('E')); os._exit(0)"  # its log stays full
    subprocess.run([sys.executable, "-c", dying, str(data_dir)], check=True)
    with pyesdb.open(data_dir) as database:
        runtime = runtime_of(database.store("a"))
        stamps = []
        for _ in range(3):
            runtime.poll()
            while runtime.files.is_open:
                runtime.files.close_if_idle()
            stamps.append(content_stamp(runtime.path))
    assert stamps[0] == stamps[1] == stamps[2]


def test_closing_a_node_stops_its_poller(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "own") as database:
        runtime_of(database.store()).changes.head.add(SyncWaiter())
        assert "pyesdb-poll" in [thread.name for thread in threading.enumerate()]
    assert "pyesdb-poll" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.slow
def test_a_poller_whose_thread_cannot_start_raises_and_starts_on_the_next_call(
    store: pyesdb.Store, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    follower = store.follow()

    def refused(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    patch_own_thread(monkeypatch, threading.Thread, "start", refused)
    with pytest.raises(pyesdb.Unavailable, match="thread"):
        follower.get(SOON_S)
    assert runtime_of(store).changes.head.waiting == {}
    monkeypatch.undo()
    found = waiting(follower, lambda: output_of(APPENDING, str(tmp_path / "data"), "1"))
    assert None not in found
