"""A new key for a store that is in use, and what a crash leaves of it."""

import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, encryption
from pyesdb.engine.node import reconcile
from pyesdb.engine.store.writing import group_commit
from tests.support.crash.damaged_wal import left_with_a_flipped_page
from tests.support.crash.faults import queue_of
from tests.support.encryption.fixtures import A, B, Open
from tests.support.encryption.plaintext import SECRETS, fill, found_in
from tests.support.encryption.reading import numbers
from tests.support.summaries import close_stores, summarize

pytestmark = pytest.mark.encryption


class DiedError(BaseException):
    """Stands for the end of the process."""


def test_a_store_gets_a_new_key_and_the_old_one_opens_nothing(
    open_db: Open, keys: dict[str, Any], data_dir: Path
) -> None:
    with open_db() as db:
        store = db.create_store("x")
        fill(store)
        assert not encryption.rekey_store(db, "x")  # it has this key already
        keys["x"] = [B, A]
        assert encryption.rekey_store(db, "x")
        keys["x"] = B
        assert numbers(store) == list(range(30))
        assert store.append("needle-stream", NewEvent("E", {"number": 30})).version == 30
        assert store.verify().ok
        assert "StoreRekeyed" in [event.type for event in db.audit(store_id="x")]
        assert not list((data_dir / "swap").iterdir())
    with open_db() as db:
        assert numbers(db.store("x")) == list(range(31))
    keys["x"] = A
    with open_db() as db, pytest.raises(pyesdb.AccessDenied, match="wrong key"):
        db.store("x").read("needle-stream")


def test_rekey_fails_and_keeps_the_file_if_commits_follow_a_damaged_page(
    open_db: Open, keys: dict[str, Any], data_dir: Path
) -> None:
    """The new file would not have them, and replaces the old one."""
    path = left_with_a_flipped_page(data_dir, "fsync")
    log = Path(f"{path}-wal").read_bytes()
    keys["x"] = A
    with open_db(durability="fsync") as db, pytest.raises(pyesdb.Corrupt, match="commits follow"):
        encryption.rekey_store(db, "x")
    assert Path(f"{path}-wal").read_bytes() == log


def test_a_plain_store_gets_its_first_key(
    open_db: Open, keys: dict[str, Any], data_dir: Path
) -> None:
    with open_db() as db:
        store = db.create_store("plain")
        fill(store)
        assert found_in(data_dir, SECRETS)
        assert not encryption.is_encrypted(db, "plain")
        with pytest.raises(pyesdb.InvalidConfig, match="No key is configured"):
            encryption.rekey_store(db, "plain")
        keys["plain"] = B
        assert encryption.rekey_store(db, "plain")
        assert encryption.is_encrypted(db, "plain")
        assert numbers(store) == list(range(30))
        assert store.append("needle-stream", NewEvent("NeedleType")).version == 30
        assert found_in(data_dir, SECRETS) == []
    assert found_in(data_dir, SECRETS) == []


def test_rekeying_needs_the_current_key_too(open_db: Open, keys: dict[str, Any]) -> None:
    with open_db() as db:
        fill(db.create_store("x"), 3)
    keys["x"] = B
    with open_db() as db, pytest.raises(pyesdb.AccessDenied, match="wrong key"):
        encryption.rekey_store(db, "x")
    keys["x"] = A
    with open_db() as db:
        assert numbers(db.store("x")) == [0, 1, 2]
        with pytest.raises(pyesdb.StoreNotFound):
            encryption.rekey_store(db, "y")
        with pytest.raises(pyesdb.RequestError, match="keeps the key"):
            encryption.rekey_store(db, "$system")


@pytest.mark.parametrize("exclusive", [False, True])
def test_rekeying_is_safe_while_threads_write_and_read(
    open_db: Open, keys: dict[str, Any], exclusive: bool
) -> None:
    with open_db(exclusive=exclusive) as db:
        store = db.create_store("x")
        fill(store, 3)
        stop = threading.Event()
        written: list[int] = []
        errors: list[BaseException] = []

        def write(name: str) -> None:
            try:
                while not stop.wait(0.001):
                    written.append(store.append(name, NewEvent("E", {"n": 1})).position)
            except BaseException as error:  # noqa: BLE001  (the test looks at it)
                errors.append(error)

        def read() -> None:
            try:
                while not stop.wait(0.001):
                    assert numbers(store) == [0, 1, 2]
            except BaseException as error:  # noqa: BLE001
                errors.append(error)

        threads = [threading.Thread(target=write, args=(f"s{n}",)) for n in range(2)]
        threads.append(threading.Thread(target=read))
        for thread in threads:
            thread.start()
        for offered in ([B, A], [A, B], [B, A]):
            keys["x"] = offered
            assert encryption.rekey_store(db, "x")
        stop.set()
        for thread in threads:
            thread.join()
        assert errors == []
        assert sorted(written) == list(range(4, 4 + len(written)))
        assert {event.position for event in store.read_all(after=3)} == set(written)
        assert store.verify().ok


@pytest.mark.parametrize("exclusive", [False, True])
def test_an_append_during_a_rekey_waits_for_the_new_file(
    open_db: Open, keys: dict[str, Any], monkeypatch: pytest.MonkeyPatch, exclusive: bool
) -> None:
    with open_db(exclusive=exclusive) as db, ThreadPoolExecutor(1) as pool:
        store = db.create_store("x")
        queue, appends = queue_of(store), []

        def waits() -> bool:
            leader = queue._leader
            is_paused = isinstance(leader, group_commit.Pause)
            return leader is group_commit.LOCK_WAITER or (is_paused and bool(queue._queued))

        def append(step: str) -> None:
            if step == "rekeyed":
                appends.append(pool.submit(store.append, "s", NewEvent("E"), timeout=100))
                while not (appends[0].done() or waits()):
                    time.sleep(0.001)

        monkeypatch.setattr(reconcile, "hook", append)
        keys["x"] = [B, A]
        assert encryption.rekey_store(db, "x")
        assert appends[0].result().version == 0
        assert store.version("s") == 0


CHILD = """
import sys, pyesdb
from pyesdb import NewEvent
keys = {"x": sys.argv[2].split(",")}
with pyesdb.open(sys.argv[1], config={"encryption": {"key": keys.get}}) as db:
    store = db.store("x")
    print(store.version("needle-stream"), flush=True)
    for line in sys.stdin:
        store.append("child", NewEvent("E"))
        print(store.version("needle-stream"), store.version("child"), flush=True)
"""


def test_other_processes_continue_in_the_new_file(
    open_db: Open, keys: dict[str, Any], data_dir: Path
) -> None:
    with open_db() as db:
        fill(db.create_store("x"), 3)
        child = subprocess.Popen(
            [sys.executable, "-c", CHILD, str(data_dir), f"{A},{B}"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        with child:
            assert child.stdin
            assert child.stdout
            assert child.stdout.readline() == "2\n"
            for turn, offered in enumerate(([B, A], [A, B])):
                keys["x"] = offered
                assert encryption.rekey_store(db, "x")
                assert db.store("x").append("here", NewEvent("E")).version == turn
                child.stdin.write("go\n")
                child.stdin.flush()
                assert child.stdout.readline() == f"2 {turn}\n"
                assert db.store("x").version("child") == turn
            child.stdin.close()
        assert child.returncode == 0
        assert db.store("x").verify().ok
        assert db.store("x").append("here", NewEvent("E")).position == 8


@pytest.mark.parametrize("place", ["rekeyed", "old one aside", "new one in place"])
@pytest.mark.parametrize("after", ["open", "same", "remove", "rekey"])
def test_a_crash_leaves_the_old_file_or_the_new_one(
    open_db: Open,
    keys: dict[str, Any],
    data_dir: Path,
    monkeypatch: pytest.MonkeyPatch,
    place: str,
    after: str,
) -> None:
    def die(step: str) -> None:
        if step == place:
            raise DiedError

    def dying() -> None:
        with monkeypatch.context() as patched:
            patched.setattr(reconcile, "hook", die)
            with pytest.raises(DiedError):
                encryption.rekey_store(db, "x")

    with open_db() as db:
        fill(db.create_store("x"), 3)
        keys["x"] = [B, A]
        dying()
        if after == "same":  # this process lives on
            for _ in range(2):
                try:
                    assert numbers(db.store("x")) == [0, 1, 2]
                    break
                except pyesdb.StoreStarting:
                    continue
            assert db.store("x").append("s", NewEvent("E")).version == 0
            return
    with open_db() as db:
        if after == "remove":
            db.remove_store("x", purge=True)
            fill(db.create_store("x"), 1)
            assert numbers(db.store("x")) == [0]
        elif after == "rekey":
            encryption.rekey_store(db, "x")
        if after != "remove":
            assert numbers(db.store("x")) == [0, 1, 2]
        assert db.store("x").append("s", NewEvent("E")).version == 0
        assert not list((data_dir / "swap").iterdir())
        assert db.store("x").verify().ok


def test_the_summary_of_an_encrypted_store_is_only_in_memory(
    open_db: Open, keys: dict[str, Any], data_dir: Path
) -> None:
    with open_db() as db:
        fill(store := db.create_store("plain"))
        close_stores(db)
        assert list(data_dir.rglob("plain/summary"))
        keys["plain"] = B
        assert encryption.rekey_store(db, "plain")
        assert not list(data_dir.rglob("plain*/summary"))
        position = store.append("s", NewEvent("E")).position
        close_stores(db)
        assert summarize(db, "plain")["plain"].position == position
    assert not list(data_dir.rglob("plain*/summary"))
