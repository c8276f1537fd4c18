"""When the poller queries a store whose files change. The tests supply the time."""

import os
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb.engine.node.upkeep import commit_detector
from pyesdb.engine.node.upkeep.poller import BUSY_POLL_S, LINGER_S, POLL_ALL_S, StorePoller
from pyesdb.platform.inotify import DirectoryWatcher

WRITTEN_S = 1_000_000_000


class FakeStore:
    store_id, end_error, is_locked, is_watched = "shop", None, False, True

    def __init__(self, lab: Lab) -> None:
        self.path, self.changes, self.files = lab.path, self, self
        self.may_be_written = lambda: self.is_locked
        self.poll = lambda: lab.queries.append(lab.now)


class Lab:
    """A poller without a thread. All its stores have the same files."""

    def __init__(self, folder: Path) -> None:
        self.path, self.log = folder / "file", folder / "file-wal"
        self.path.write_bytes(b"x")
        os.utime(self.path, (1, 1))
        self.now, self.queries = 0.0, list[float]()
        self.poller = StorePoller(needed=True)
        self.poller._running = True

    def watch(self, count: int = 1) -> Any:
        stores: list[Any] = [FakeStore(self) for _ in range(count)]
        for store in stores:
            self.poller.watch(store)
        return stores[0]

    def write(self, content: bytes = b"x") -> None:
        self.log.write_bytes(content)
        os.utime(self.log, (WRITTEN_S - 4, WRITTEN_S - 4))

    def run(self, seconds: float = 1e-9) -> list[float]:
        """Return the times of the queries in these seconds. By default, poll once."""
        began, self.queries = self.now, []
        while self.now < began + seconds:
            self.now += self.poller.poll(self.now) + 1e-9
        return [time - began for time in self.queries]


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lab]:
    lab = Lab(tmp_path)
    monkeypatch.setattr(commit_detector, "now_us", lambda: int((WRITTEN_S + lab.now) * 1e6))
    yield lab
    lab.poller._detector.close()


@pytest.fixture
def stamps(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(
        commit_detector, "content_stamp", mock := Mock(wraps=commit_detector.content_stamp)
    )
    return mock


def test_a_changed_store_is_queried_at_growing_intervals_until_it_is_stable(lab: Lab) -> None:
    lab.write()
    lab.watch()
    expected = [0, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1]
    assert lab.run(300) == pytest.approx(expected, rel=0.2)


def test_queries_continue_while_another_process_may_be_committing(lab: Lab) -> None:
    """It was stopped between its write and the end of its commit, which changes no file."""
    lab.write()
    store = lab.watch()
    store.is_locked = True
    intervals = [later - earlier for earlier, later in pairwise(lab.run(700))]
    assert intervals[-3:] == pytest.approx([commit_detector.REPEAT_MAX_S] * 3, abs=1)
    store.is_locked = False
    assert lab.run(300) == [0]


def test_a_second_commit_with_the_same_file_timestamp_is_detected(lab: Lab) -> None:
    """Another process commits and closes the store: its log is empty again, at the same time."""
    os.utime(lab.path, (WRITTEN_S, WRITTEN_S))
    lab.watch()
    lab.run(1.9)
    assert lab.run(10) != []


def test_an_idle_store_is_queried_only_once_after_a_call_begins_to_wait(lab: Lab) -> None:
    """An empty log has no commit in progress, even if the lock cannot be checked."""
    lab.write(b"")
    lab.watch().is_locked = True
    assert lab.run(300) == pytest.approx([commit_detector.BUSY_S])


def test_a_store_that_was_removed_before_the_wait_is_queried_at_once(lab: Lab) -> None:
    lab.path.unlink()
    lab.watch()
    assert lab.run() != []


def test_a_write_during_the_last_query_causes_another_query(lab: Lab) -> None:
    store = lab.watch()
    count = store.poll

    def write_once() -> None:
        store.poll = count
        lab.write()

    store.poll = write_once
    assert lab.run(10) != []


def test_a_busy_store_is_polled_more_often(lab: Lab) -> None:
    lab.watch()
    lab.run(5)
    assert lab.poller.poll(10) == pytest.approx(commit_detector.ROTATION_S)
    lab.write()
    assert lab.poller.poll(11) == pytest.approx(BUSY_POLL_S)


def test_a_process_that_is_alone_polls_a_busy_store_slowly(lab: Lab) -> None:
    lab.poller.database_lock = lock = Mock(holder=lambda: None)
    lab.watch()
    lab.run(5)
    lab.write()
    lab.queries.clear()
    assert lab.poller.poll(11) == pytest.approx(commit_detector.ROTATION_S)
    assert lab.queries  # the writer may have been a process that has exited
    lock.holder = lambda: 4711
    assert lab.poller.poll(11.5) == pytest.approx(BUSY_POLL_S)


def test_the_number_of_polls_per_second_is_limited_for_thousands_of_idle_stores(
    lab: Lab, stamps: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DirectoryWatcher, "add", lambda *_: False)
    lab.watch(3000)
    lab.run(3)
    stamps.reset_mock()
    assert (lab.run(1), stamps.call_count) == ([], 2000)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has notices")
@pytest.mark.parametrize("change", ["write", "delete", "move"])
def test_many_idle_stores_are_polled_when_the_system_reports_a_change(
    lab: Lab, stamps: Mock, tmp_path_factory: pytest.TempPathFactory, change: str
) -> None:
    lab.watch(501)
    lab.run(3)
    stamps.reset_mock()
    assert (lab.run(10), stamps.call_count) == ([], 0)
    if change == "write":
        lab.write()
    elif change == "delete":
        lab.path.unlink()
    else:
        lab.path.parent.rename(tmp_path_factory.mktemp("trash") / "store")
    assert len(lab.run()) == 501


def test_a_change_is_found_without_a_file_system_notification(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DirectoryWatcher, "add", lambda *_: True)
    lab.watch(501)
    lab.run(3)
    lab.write()
    assert len(lab.run(POLL_ALL_S)) >= 501


def test_a_store_with_a_commit_in_progress_is_queried_without_a_notification(lab: Lab) -> None:
    lab.write()
    store = lab.watch(501)
    store.is_locked = True
    lab.run(3)
    store.is_locked = False
    assert lab.run(1) == [0]


WATCH_UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all(thread=False)
import sys, threading
from contextlib import nullcontext
from pyesdb.platform.inotify import DirectoryWatcher

watcher = DirectoryWatcher(nullcontext)
thread = threading.Thread(target=lambda: print(watcher.add("key", sys.argv[1])))
thread.start()
thread.join()
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has notices")
def test_a_native_thread_polls_under_gevent(tmp_path: Path) -> None:
    """Such a thread cannot start the library's search for libc."""
    command = [sys.executable, "-c", WATCH_UNDER_GEVENT, tmp_path]
    assert subprocess.check_output(command, text=True) == "False\n"


def test_a_store_is_forgotten_when_no_call_waits(lab: Lab) -> None:
    lab.watch().is_watched = False
    lab.run(2 * LINGER_S)
    lab.write()
    assert (lab.run(2 * POLL_ALL_S), lab.poller._watched) == ([], set())


def test_a_failed_query_wakes_the_waiting_calls(lab: Lab) -> None:
    store = lab.watch()
    store.poll, store.on_check_failed = Mock(side_effect=pyesdb.StoreFailed("broken")), Mock()
    lab.poller.query(store)
    store.on_check_failed.assert_called_once()
