"""Small, fast proofs of single rules; most of them are what a mutant must break."""

import errno
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.node import reconcile, trash
from pyesdb.engine.node.lifecycle import stores
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.errors import MovedError
from pyesdb.engine.sqlite.locks import LockFile
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.platform.processes import describe_command
from tests.support.crash.faults import applier_of, grouped, queue_of
from tests.support.stress.interrupts import at_step, interrupt
from tests.support.stress.tools import contents
from tests.support.waiting import until


@pytest.fixture
def db(data_dir: Path) -> Any:
    with pyesdb.open(data_dir) as database:
        yield database


@pytest.mark.parametrize(("durability", "wanted"), [("fsync", 2), ("os", 1)])
def test_the_writer_uses_the_sync_pragmas_of_its_durability(
    db: Any, durability: str, wanted: int
) -> None:
    store = db.create_store("x", durability=durability)
    store.append("s", NewEvent("E"))
    connection = applier_of(store).file.connection
    asked = {
        name: connection.execute(f"PRAGMA {name}").get for name in ("synchronous", "fullfsync")
    }
    assert asked == {"synchronous": wanted, "fullfsync": 1}
    assert connection.execute("PRAGMA journal_mode").get == "wal"


def test_a_file_that_was_moved_away_accepts_no_more_writes(tmp_path: Path) -> None:
    path = tmp_path / "here" / "store.db"
    path.parent.mkdir()
    files.create(path, {"database": "d", "store": "x", "incarnation": 1})
    applier = Applier(path, "os", 1)
    applier.begin()
    applier.rollback()
    path.parent.rename(tmp_path / "there")
    with pytest.raises(MovedError):
        applier.begin()
    path.parent.mkdir()
    files.create(path, {"database": "d", "store": "x", "incarnation": 2})
    with pytest.raises(MovedError):
        applier.begin()
    applier.close()


@pytest.mark.parametrize("purge", [False, True])
def test_a_removed_store_moves_to_the_trash_before_its_id_is_reused(
    db: Any, data_dir: Path, purge: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody creates between the event StoreRemoved and the move of the directory."""
    db.create_store("x").append("s", NewEvent("Old"))

    def hook(step: str) -> None:
        if step == "noted StoreRemoved":
            db.create_store("x")

    monkeypatch.setattr(reconcile, "hook", hook)
    db.remove_store("x", purge=purge)
    assert contents(db.store("x")) == []
    if not purge:
        assert [event.type for event in db.recover_store("x", as_="old").read_all()] == ["Old"]
    assert list((data_dir / "trash").iterdir()) == []


def test_only_one_of_two_racing_creations_of_a_store_succeeds(
    db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    append_new_store = stores.append_new_store

    def late(*args: Any) -> int:
        monkeypatch.setattr(stores, "append_new_store", append_new_store)
        db.create_store("x")
        return append_new_store(*args)

    monkeypatch.setattr(stores, "append_new_store", late)
    with pytest.raises(pyesdb.StoreAlreadyExists):
        db.create_store("x")
    assert [event.type for event in db.audit(store_id="x")] == ["StoreCreated", "StoreReady"]


def test_create_succeeds_although_the_store_is_removed_at_once(
    db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hook(step: str) -> None:
        if step == "noted StoreReady":
            db.remove_store("x", purge=True)

    monkeypatch.setattr(reconcile, "hook", hook)
    made = db.create_store("x")
    with pytest.raises(pyesdb.StoreNotFound, match="removed and erased"):
        made.append("s", NewEvent("E"))


def test_create_succeeds_although_the_store_is_replaced_at_once(
    db: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another one of the same id is being made when the first maker looks."""
    bring = reconcile.reconcile

    def crash(_: str) -> None:
        raise InterruptedError

    def late(*args: Any) -> None:
        bring(*args)
        monkeypatch.setattr(reconcile, "reconcile", bring)
        db.remove_store("x")
        monkeypatch.setattr(reconcile, "hook", crash)
        with pytest.raises(InterruptedError):
            db.create_store("x")

    monkeypatch.setattr(reconcile, "reconcile", late)
    db.create_store("x")
    monkeypatch.undo()
    assert db.get_store_status("x") == "starting"


@pytest.mark.parametrize("place", ["file made", "unsealed"])
def test_a_removal_waits_until_the_directory_of_the_store_has_been_moved_into_place(
    db: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    """Else it arrives where the next store of this id is being made, and is set aside."""
    if place == "unsealed":
        db.create_store("x").append("s", NewEvent("Old"))
        db.remove_store("x")
    others: list[threading.Thread] = []
    asked, locked = threading.Event(), reconcile.run_locked

    def asking(*args: Any) -> Any:
        if others and threading.current_thread() is others[0]:
            asked.set()
        return locked(*args)

    def replace() -> None:
        db.remove_store("x")
        db.create_store("x")

    def hook(step: str) -> None:
        if step == place and not others:
            others.append(threading.Thread(target=replace))
            others[0].start()
            assert asked.wait(60)  # it is on the heels of this thread now

    monkeypatch.setattr(reconcile, "run_locked", asking)
    monkeypatch.setattr(reconcile, "hook", hook)
    if place == "unsealed":
        db.recover_store("x")
    else:
        db.create_store("x")
    others[0].join()
    [found] = db.trash()
    assert [path.name for path in (data_dir / "trash").iterdir()] == [f"x.{found.incarnation}"]
    kept = [event.type for event in db.recover_store("x", as_="y").read_all()]
    assert kept == (["Old"] if place == "unsealed" else [])


@pytest.mark.parametrize("purge", [False, True])
def test_a_half_created_store_can_be_removed_on_a_full_disk(
    db: Any, monkeypatch: pytest.MonkeyPatch, purge: bool
) -> None:
    """A crash left it half-made, and now the disk is full."""

    def crash(_: str) -> None:
        raise InterruptedError

    def full(*_: Any) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(reconcile, "hook", crash)
        with pytest.raises(InterruptedError):
            db.create_store("x")
        patch.setattr(reconcile, "_create_store_file", full)
        db.remove_store("x", purge=purge)
    assert [event.type for event in db.audit(store_id="x")] == ["StoreCreated", "StoreCreateFailed"]
    assert "x" not in db.list_stores()
    db.create_store("x").append("s", NewEvent("E"))


@pytest.mark.parametrize("known", [True, False])
def test_a_store_created_between_two_checks_is_not_replaced_by_a_recovery(
    db: Any, monkeypatch: pytest.MonkeyPatch, known: bool
) -> None:
    """An older incarnation in the trash has its id's version of now, whatever is there now."""
    find = trash.find_trashed

    def fill() -> None:
        for name in ("Oldest", "Older"):
            db.create_store("x").append("s", NewEvent(name))
            db.remove_store("x")

    if known:  # else the first look finds no store of this id at all
        fill()

    noted, go_on = threading.Event(), threading.Event()

    def hook(step: str) -> None:
        if step == "noted StoreCreated":
            noted.set()
            assert go_on.wait(60)  # its directory is not there yet

    def late(*args: Any) -> Any:
        monkeypatch.setattr(trash, "find_trashed", find)
        if not known:
            fill()
        monkeypatch.setattr(reconcile, "hook", hook)
        making.append(pool.submit(db.create_store, "x"))
        assert noted.wait(60)
        return find(*args)

    monkeypatch.setattr(trash, "find_trashed", late)
    making: list[Future[Any]] = []
    with ThreadPoolExecutor(1) as pool:
        try:
            with pytest.raises(pyesdb.StoreAlreadyExists):
                db.recover_store("x")
        finally:
            go_on.set()
    making[0].result().append("s", NewEvent("New"))
    assert [event.type for event in db.store("x").read_all()] == ["New"]
    assert len(db.trash()) == 2


def test_data_is_deleted_only_after_the_erasure_is_recorded(
    db: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    incarnation = db.create_store("x").append("s", NewEvent("Old")).token.incarnation
    trashed = data_dir / "trash" / f"x.{incarnation}"
    seen: list[tuple[str, bool]] = []
    monkeypatch.setattr(
        reconcile, "hook", lambda step: seen.append((step, (trashed / "store.db").exists()))
    )
    db.remove_store("x", purge=True)
    assert seen[-2:] == [("in the trash", True), ("noted StoreErased", True)]
    assert not trashed.exists()


def test_a_withdrawn_command_is_not_stored(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    store = db.create_store("x")

    def late() -> Any:
        with pytest.raises(pyesdb.DeadlineExceeded):
            store.append("late", NewEvent("Late"), timeout=0.01)

    def before() -> Any:
        return store.append("s", NewEvent("Before"))

    def behind() -> Any:
        return store.append("s", NewEvent("Behind"))

    with grouped(monkeypatch, store, [before, late, behind]) as (gate, futures):
        futures[1].result(60)
        gate.go_on.set()
        assert [futures[n].result(60).position for n in (0, 2)] == [3, 4]
    assert [row[1] for row in contents(store)] == ["warm", "first", "s", "s"]


def test_a_batch_shares_one_commit(db: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    store = db.create_store("x")
    calls = [lambda n=n: store.append(f"s{n}", NewEvent("E")) for n in range(20)]
    with grouped(monkeypatch, store, calls) as (gate, futures):
        gate.go_on.set()
        tokens = {future.result(60).token.applied for future in futures}
    assert gate.groups == [1, 20]
    assert len(tokens) == 1


def test_other_threads_continue_after_the_batch_leader_is_interrupted(db: Any) -> None:
    store = db.create_store("x")
    store.append("s", NewEvent("E"))
    with ThreadPoolExecutor(1) as pool:
        for step in range(1, 150, 4):
            with suppress(KeyboardInterrupt):
                at_step(step, interrupt, lambda: store.append("s", NewEvent("E")))
            found = pool.submit(store.append, "s", NewEvent("E"), timeout=60).result(60)
            assert found.position == store.version("s") + 1


def test_an_interrupted_append_is_not_stored_later(db: Any) -> None:
    """What an interrupted append did is settled when the interrupt comes out of it."""
    store = db.create_store("x")
    store.append("s", NewEvent("E"))
    for step in range(1, 150, 7):
        with suppress(KeyboardInterrupt):
            at_step(step, interrupt, lambda: store.append("s", NewEvent("E")))
        before = store.version("s")
        while queue_of(store)._leader is not None:
            threading.Event().wait(0.001)
        assert store.version("s") == before


def test_a_lock_file_has_one_owner_and_releases_all_its_locks(tmp_path: Path) -> None:
    lock = LockFile(tmp_path / "a.lock")
    owner, other = object(), object()
    assert lock.try_acquire(owner)
    assert not lock.try_acquire(other)
    lock.release(other)
    assert lock.is_owned_by(owner)
    assert holders(tmp_path / "a.lock") == 1
    lock.release(owner)
    lock.release(owner)
    assert holders(tmp_path / "a.lock") == 0
    assert lock.try_acquire(other)
    lock.close()


def test_a_lock_file_that_is_held_is_not_closed(tmp_path: Path) -> None:
    """Closing a descriptor gives all record locks of its file back."""
    lock = LockFile(tmp_path / "a.lock")
    owner = object()
    assert lock.try_acquire(owner)
    lock.close_if_unused()
    assert holders(tmp_path / "a.lock") == 1
    lock.release_and_close(owner)
    assert holders(tmp_path / "a.lock") == 0
    assert lock.try_acquire(owner)
    lock.close()


def test_a_thread_that_waits_for_a_lock_file_is_not_overtaken(tmp_path: Path) -> None:
    """Else a scavenge, which takes it again and again, keeps writers waiting to its end."""
    lock = LockFile(tmp_path / "a.lock")
    scavenge, writer = object(), object()
    assert lock.try_acquire(scavenge)
    thread = threading.Thread(target=lock.acquire, args=(writer,))
    thread.start()
    while not lock._waiters:
        threading.Event().wait(0.001)
    lock.release(scavenge)
    overtaken = lock.try_acquire(scavenge)
    lock.release(scavenge)
    thread.join()
    assert not overtaken
    assert lock.is_owned_by(writer)
    lock.release(writer)
    assert lock.try_acquire(scavenge)
    lock.close()


def test_a_call_that_needs_exclusive_access_to_a_busy_store_is_not_starved(db: Any) -> None:
    """Its writers leave no gap in which a call that only tries finds the lock free."""
    db.create_store("x")
    node = db._backend.node
    lock, writer, seen = node.lock_file("x"), object(), threading.Event()
    deadline = time.monotonic() + 60

    def wait() -> None:
        seen.wait(60)

    assert lock.try_acquire(writer)
    with ThreadPoolExecutor(1) as pool:
        turn = pool.submit(reconcile.run_locked, node, "x", deadline, wait)
        while not lock._waiters and not turn.done():
            assert time.monotonic() < deadline, "it does not wait in the queue"
            time.sleep(0.001)
        lock.release(writer)
        overtaken = lock.try_acquire(writer)
        lock.release(writer)
        seen.set()
        turn.result()
    assert not overtaken
    assert db.store("x").append("s", NewEvent("E")).position == 1


def test_a_call_that_stops_waiting_for_its_turn_keeps_no_lock(db: Any) -> None:
    """At a deadline or by a signal, before the lock comes, while it does, and after it."""
    db.create_store("x")
    node = db._backend.node
    lock, writer = node.lock_file("x"), object()

    def pause_for_fork(given_up: threading.Event) -> None:
        while not lock._waiters and not given_up.is_set():
            time.sleep(0.0001)
        lock.release(writer)

    def use(wait_s: float) -> None:
        reconcile.run_locked(node, "x", time.monotonic() + wait_s, lambda: None)

    def free() -> bool:
        return lock.try_acquire(writer)

    assert free()
    with pytest.raises(pyesdb.Unavailable, match="busy"):
        use(0.01)
    lock.release(writer)
    with ThreadPoolExecutor(1) as pool:
        for step in range(1, 60):
            until(free)
            given_up = threading.Event()
            release = pool.submit(pause_for_fork, given_up)
            with suppress(KeyboardInterrupt):
                at_step(step, interrupt, lambda: use(60))
            given_up.set()
            release.result()
    until(free)
    assert holders(lock.path) == 1
    lock.release(writer)
    assert holders(lock.path) == 0


def holders(path: Path) -> int:
    """How many ranges of a lock file this process has locked, as the kernel sees it.

    /proc/locks would repeat or omit a row if another process changed a lock during the read.
    """
    ranges = set()
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # another thread has closed it
            if os.readlink(f"/proc/self/fd/{descriptor}") == str(path.resolve()):
                lines = Path(f"/proc/self/fdinfo/{descriptor}").read_text().splitlines()
                ranges |= {tuple(line.split()[-2:]) for line in lines if line.startswith("lock:")}
    return len(ranges)


@pytest.mark.slow
def test_an_interrupt_leaves_no_lock_file_locked(tmp_path: Path) -> None:
    path = tmp_path / "a.lock"
    path.touch()
    lock = LockFile(path)
    for step in range(1, 60):
        owner = object()
        with suppress(KeyboardInterrupt):
            at_step(step, interrupt, lambda owner=owner: lock.try_acquire(owner))
        assert not lock._mutex.locked()
        assert not lock._open_mutex.locked()
        lock.release_and_close(owner)
        assert holders(path) == 0
    lock.close()


def command_line(*arguments: str) -> str:
    """What is said of a process with these arguments, which prints a line and waits."""
    with subprocess.Popen([sys.executable, *arguments], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            process.stdout.readline()
            return describe_command(process.pid)
        finally:
            process.kill()


@pytest.mark.slow
def test_the_command_line_of_a_process_is_shortened_for_error_messages() -> None:
    line = command_line(
        "-c", "import time\nprint(1, flush=True)\ntime.sleep(60)\n" + "x = 1\n" * 99
    )
    assert line.startswith(f"{Path(sys.executable).name} -c import time")
    assert (len(line), line.count("\n")) == (80, 0)


@pytest.mark.slow
def test_the_command_line_of_a_process_omits_the_folder_of_its_program(tmp_path: Path) -> None:
    program = tmp_path / ("d" * 100) / "worker.py"
    program.parent.mkdir()
    program.write_text("import time\nprint(1, flush=True)\ntime.sleep(60)\n")
    name = Path(sys.executable).name
    assert command_line(str(program), "queue-7") == f"{name} worker.py queue-7"
