"""The watch of all stores: what it reports, to whom, and that it misses nothing."""

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent, Unavailable, select
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.upkeep import commit_detector
from pyesdb.engine.node.watching.store_watch import StoreWatch
from pyesdb.engine.sqlite.locks import LockFile
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.engine.store.writing.write_connection import CommitInDoubtError
from pyesdb.model.calls.administration import ChangedStores
from pyesdb.operations import add_token, remove_token
from pyesdb.platform.inotify import DirectoryWatcher
from pyesdb.server.access.rights import Identity
from pyesdb.testing import frozen_clock
from pyesdb.worker import Worker
from tests.support.server.proxy import through_proxy
from tests.support.server.tools import serving
from tests.support.waiting import reaches, until
from tests.support.worker.harness import Harness

APPEND = """
import sys, pyesdb
with pyesdb.open(sys.argv[1]) as db:
    for store_id in sys.argv[2:]:
        db.create_store(store_id, exist_ok=True).append("s", pyesdb.NewEvent("E"))
"""


def report(db: Any, cursor: bytes = b"") -> tuple[bytes, bool, dict[str, str]]:
    found = db._backend.administer(ChangedStores("", (), cursor))
    return found.cursor, found.complete, {one.store_id: one.state for one in found.stores}


@pytest.mark.not_on("siblings", reason="a change can be reported twice")
def test_a_token_gets_the_changes_of_its_own_stores() -> None:
    reader = Identity("reader", ("t-*",), frozenset({"read"}))
    with (
        pyesdb.open(":memory:") as db,
        serving(db, authenticate=lambda _: reader) as server,
        pyesdb.open(server.url()) as client,
    ):
        for store_id in ("t-idle", "t-written", "t-frozen", "t-removed", "secret"):
            db.create_store(store_id)
        cursor, complete, stores = report(client)
        assert (complete, len(stores), "secret" in stores) == (True, 4, False)
        for store_id in ("t-written", "secret"):
            db.store(store_id).append("s", NewEvent("E"))
        db.freeze_store("t-frozen")
        db.remove_store("t-removed")
        db.create_store("t-new")
        cursor, complete, stores = report(client, cursor)
        assert not complete
        assert stores == {
            "t-written": "running", "t-frozen": "frozen", "t-removed": "gone", "t-new": "running"
        }  # fmt: skip
        assert report(client, cursor)[1:] == (False, {})
        foreign = bytes(8) + cursor[8:]
        assert report(client, foreign)[1:] == report(client)[1:]
        assert len(report(client, foreign)[2]) == 4


@pytest.mark.slow
@pytest.mark.parametrize("notices", [True, False])
def test_writes_of_another_process_wake_the_worker(
    local: Harness, monkeypatch: pytest.MonkeyPatch, *, notices: bool
) -> None:
    if not notices:
        monkeypatch.setattr(DirectoryWatcher, "add", lambda *_, **__: False)
    local.db.create_store("t-old").append("s", NewEvent("E"))
    worker = local.worker()
    worker.consumer("notes", select.everything)(local.note)
    with local.running(worker):
        local.until(lambda: local.handled and not worker.status().busy)
        subprocess.run([sys.executable, "-c", APPEND, local.target, "t-old", "t-new"], check=True)
        local.until(lambda: reaches(len(local.handled), 3))


def test_a_store_is_reported_again_when_its_lock_is_released(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A commit becomes visible without a further change of the files."""
    with pyesdb.open(data_dir) as db:
        db.store().append("s", NewEvent("E"))
        monkeypatch.setattr(commit_detector, "_is_recent", lambda _: False)
        monkeypatch.setattr(LockFile, "holder", lambda _: 1)
        watch = node_of(db).watch
        watch._watch_files("default")
        monkeypatch.setattr(LockFile, "holder", lambda _: None)
        with closing(watch._detector) as files:
            assert [list(files.iter_changed(time.monotonic())) for _ in range(2)] == [
                ["default"],
                [],
            ]


def check_until_at_rest(db: Any) -> None:
    """Run checks until the detector has accounted for all other processes."""
    watch = node_of(db).watch
    until(lambda: watch._check() or watch._detector._unchecked_keys == set())


@pytest.fixture
def watched(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A database with a watch that checks only when the test says so."""
    if sys.platform != "linux":
        pytest.skip("Only Linux reports that a file was closed.")
    monkeypatch.setattr(StoreWatch, "_run", lambda _: None)
    with pyesdb.open(data_dir) as db, closing(node_of(db).watch._detector):
        for store_id in ("t-1", "t-2"):
            db.create_store(store_id).append("s", NewEvent("E"))
        report(db)
        check_until_at_rest(db)
        yield db


def test_commits_of_the_same_process_are_reported_once_and_cause_no_polls(
    watched: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        commit_detector, "content_stamp", stamps := Mock(wraps=commit_detector.content_stamp)
    )
    cursor = report(watched)[0]
    watched.store("t-1").append("s", NewEvent("E"))
    cursor, _, stores = report(watched, cursor)
    assert stores == {"t-1": "running"}
    for _ in range(3):
        node_of(watched).watch._check()
    assert (report(watched, cursor)[2], stamps.call_count) == ({}, 0)


@pytest.mark.slow
@pytest.mark.parametrize("has_store_notices", [True, False])
def test_a_write_by_a_short_lived_process_between_two_checks_is_detected(
    watched: Any, data_dir: Path, monkeypatch: pytest.MonkeyPatch, *, has_store_notices: bool
) -> None:
    watch = node_of(watched).watch
    if not has_store_notices:  # a check polls one store, so the round outlasts the process
        monkeypatch.setattr(commit_detector, "ROTATION_MAX", 1)
        watch._detector._notices_above = 100
        for store_id in ("default", "t-1", "t-2"):
            watch._detector._watcher.discard(store_id)
            until(lambda id_=store_id: watch._watch_files(id_) or id_ not in watch._detector.busy)
    cursor = report(watched)[0]
    subprocess.run([sys.executable, "-c", APPEND, data_dir, "default", "t-1", "t-2"], check=True)
    watch._check()
    check_until_at_rest(watched)
    assert set(report(watched, cursor)[2]) == {"default", "t-1", "t-2"}


@pytest.mark.slow
def test_a_process_that_keeps_the_directory_open_is_noticed(watched: Any, data_dir: Path) -> None:
    cursor, script = report(watched)[0], APPEND + "    print(flush=True), sys.stdin.read()"
    command = [sys.executable, "-c", script, data_dir, "t-2"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        other.stdout.readline()
        node_of(watched).watch._check()
        assert "t-2" in report(watched, cursor)[2]


@pytest.mark.parametrize("error", [KeyboardInterrupt(), CommitInDoubtError("", Unavailable())])
def test_a_commit_of_the_same_process_that_ends_with_an_error_is_reported(
    watched: Any, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    store, run_commit = watched.store("t-1"), Applier.run_commit

    def commit_and_fail(applier: Applier) -> None:
        monkeypatch.setattr(Applier, "run_commit", run_commit)
        run_commit(applier)
        raise error

    cursor = report(watched)[0]
    monkeypatch.setattr(Applier, "run_commit", commit_and_fail)
    with suppress(KeyboardInterrupt):
        store.append("s", NewEvent("E"))
    until(lambda: node_of(watched).runtime("t-1").queue.is_idle)
    assert (store.version("s"), report(watched, cursor)[2]) == (1, {"t-1": "running"})


def test_nothing_is_missed_while_the_connection_is_lost(local: Harness) -> None:
    store = local.db.create_store("t-old")
    store.append("s", NewEvent("E"))
    with (
        serving(local.db, authenticate=lambda _: Identity("worker")) as server,
        through_proxy(server.port) as proxy,
    ):
        worker = Worker(proxy.url, prefix="t-")
        worker.projection(local.projection(), into=local.into)  # it causes no notices itself
        with local.running(worker):
            local.until(lambda: local.count("t-old") and not worker.status().busy)
            proxy.hold()
            store.append("s", NewEvent("E"))
            local.db.create_store("t-new").append("s", NewEvent("E"))
            proxy.cut()
            proxy.release()
            local.until(lambda: reaches((local.count("t-old"), local.count("t-new")), (2, 1)))
            store.append("s", NewEvent("E"))
            local.until(lambda: reaches(local.count("t-old"), 3))
        until(lambda: not node_of(local.db).watch.listeners)


def test_a_removed_token_ends_the_worker(local: Harness) -> None:
    local.db.create_store("t-1")
    token = add_token(local.db, "worker", stores=["t-*"], may=["read", "write"])
    with serving(local.db) as server:
        worker = Worker(server.url(token))
        worker.consumer("notes", select.everything)(local.note)
        with pytest.raises(pyesdb.Unauthenticated), local.running(worker) as run:  # noqa: PT012
            local.until(lambda: worker.status().stores)
            remove_token(local.db, "worker")
            run.result()


@pytest.mark.parametrize("holder", ["store", "stream"])
def test_the_expiry_task_reports_no_change_until_an_event_expires(holder: str) -> None:
    """Otherwise a store with a max_age would never be idle: a worker's turn causes an expiry."""
    with frozen_clock() as clock, pyesdb.open(":memory:") as db:
        store = db.create_store("t-1", max_age=60 if holder == "store" else 600)
        store.append("s", NewEvent("E"))
        if holder == "stream":
            store.set_stream_metadata("s", max_age=60)
        cursor = report(db)[0]
        for seconds, changed, left in (59, {}, 1), (2, {"t-1": "running"}, 0), (900, {}, 0):
            clock.move(seconds=seconds)
            node_of(db).open_stores.expire()
            cursor, _, stores = report(db, cursor)
            assert (stores, len(store.read("s").to_list())) == (changed, left)


def test_the_expiry_task_does_not_reopen_a_store_that_a_worker_has_just_closed(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(data_dir) as db:
        db.store().append("s", NewEvent("E"))
        db.update_store("default", max_age=3600)  # without it, the task has nothing to read
        opened = node_of(db).open_stores
        listed, visit = opened.all(), opened.visit

        def close_and_visit(store_id: str) -> object:
            db._backend.close_files("default")
            return visit(store_id)

        with monkeypatch.context() as patch:
            patch.setattr(opened, "visit", close_and_visit)
            opened.expire()
        assert [runtime.files.is_open for runtime in listed] == [False]


@pytest.mark.parametrize("read", ["during the close", "after the close"])
@pytest.mark.parametrize("is_used_again", [False, True])
def test_a_background_read_only_delays_the_close_of_a_store(
    data_dir: Path, read: str, *, is_used_again: bool
) -> None:
    """The watch reads a store without using it, at any moment after it has found it open."""
    with pyesdb.open(data_dir) as db:
        node = node_of(db)
        store = db.create_store("t-1")
        node.periodic_tasks.stop()
        store.append("s", NewEvent("E"))
        runtime = node.runtime("t-1")
        if read == "during the close":
            runtime.peek(lambda _: db._backend.close_files("t-1"))
        else:
            db._backend.close_files("t-1")
            runtime.peek(lambda _: None)
        assert runtime.files.is_open
        if is_used_again:
            store.read("s").to_list()
        node.open_stores.close_idle()
        assert runtime.files.is_open == is_used_again
