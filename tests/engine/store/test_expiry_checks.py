"""The first read after a pause applies `max_age`, but never fails because of it."""

import subprocess
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import Append, NewEvent, Store
from pyesdb.engine.store import expiry
from pyesdb.engine.store.cache_sizes import SMALL
from pyesdb.engine.store.reading.answers import head
from pyesdb.engine.store.reading.connections import WouldBlockError
from pyesdb.runtime.concurrency.periodic import PeriodicTasks
from tests.support.scale.tools import let_rest, node_of, runtime_of

READS: dict[str, Callable[[Store], int]] = {
    "read": lambda store: len(store.read("s").to_list()),
    "read_all": lambda store: len(store.read_all(hidden=False).to_list()),
    "stream_info": lambda store: store.stream_info("s").count,
    "sql": lambda store: store.sql("SELECT version + 1 - first_version FROM streams").rows[0][0],
}
count_events = READS["read"]


@pytest.fixture(autouse=True)
def no_periodic_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PeriodicTasks, "_start", lambda _: None)
    monkeypatch.setattr(expiry, "READ_WAIT_S", 60)  # a busy machine must not cut a check short


@pytest.fixture(params=["store", "stream"])
def folder(request: pytest.FixtureRequest, clock: Any, tmp_path: Path) -> Path:
    """A closed database in which one of two events exceeds the limit of its store or stream."""
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        store = db.create_store("shop", **({"max_age": 60} if request.param == "store" else {}))
        for _ in range(2):
            store.append("s", NewEvent("E"))
            if request.param == "stream":
                store.set_stream_metadata("s", max_age=60)
            clock.move(seconds=40)
    return tmp_path / "data"


@pytest.mark.parametrize("read", READS)
def test_the_first_read_returns_no_expired_event(folder: Path, read: str) -> None:
    with pyesdb.open(folder, durability="os") as db:
        assert READS[read](db.store("shop")) == 1


def test_a_read_checks_again_after_a_pause(
    folder: Path, clock: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry, "VALID_S", -1)
    with pyesdb.open(folder, durability="os") as db:
        store = db.store("shop")
        assert [count_events(store), count_events(store)] == [1, 1]
        assert runtime_of(store).applier.commits == 1
        let_rest(store)
        clock.move(seconds=21)
        assert count_events(store) == 0


def test_a_read_succeeds_although_its_check_cannot_commit(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(folder, durability="os") as db:
        store, counts = db.store("shop"), []
        monkeypatch.setattr(expiry, "READ_WAIT_S", 0.2)
        runtime = runtime_of(store)
        assert runtime.queue.run_if_idle(lambda: counts.append(count_events(store)))
        assert counts == [2]
        node_of(db).periodic_tasks.run("age")
        assert count_events(store) == 1


def test_reads_of_a_read_only_or_frozen_store_commit_nothing(folder: Path) -> None:
    with pyesdb.open(folder, read_only=True) as db:
        assert count_events(db.store("shop")) == 2
    with pyesdb.open(folder, durability="os") as db:
        db.freeze_store("shop")
        store = db.store("shop")
        commits = runtime_of(store).applier.commits
        assert (count_events(store), runtime_of(store).applier.commits) == (2, commits)


def test_the_event_loop_leaves_the_check_of_a_limit_to_a_thread(folder: Path) -> None:
    with pyesdb.open(folder, durability="os") as db:
        limited, unlimited = runtime_of(db.store("shop")), runtime_of(db.store())
        assert [limited.peek(head), unlimited.peek(head)] == [2, 0]  # this opens their files
        assert unlimited.ask_nowait(head, 8192) == 0
        with pytest.raises(WouldBlockError):
            limited.ask_nowait(head, 8192)
        assert limited.ask_short(head) == limited.ask_nowait(head, 8192)


def test_a_quick_read_queries_for_a_limit_only_after_another_writer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(expiry, "VALID_S", -1)
    with pyesdb.open(tmp_path, durability="os") as db:
        (store := db.create_store("shop")).append("s", NewEvent("E"))
        runtime_of(store).files.set_sizes(SMALL)  # it then reads with its write connection
        with monkeypatch.context() as patch:
            patch.delattr(expiry.Expiry, "detect_limit")
            assert runtime_of(store).ask_nowait(head, 8192) == 1
        limit = "pyesdb.open(sys.argv[1]).store('shop').set_stream_metadata('s', max_age=60)"
        subprocess.run([sys.executable, "-c", f"import sys, pyesdb; {limit}", tmp_path], check=True)
        with pytest.raises(WouldBlockError):
            runtime_of(store).ask_nowait(head, 8192)


def test_new_events_expire_in_a_copy_of_an_earlier_state(folder: Path, clock: Any) -> None:
    with pyesdb.open(folder, durability="os") as db:
        clock.move(seconds=61)
        assert count_events(db.store("shop")) == 0
        copy = db.copy_store("shop", "copy", as_of=1)
        copy.append("s", NewEvent("E"))
        clock.move(seconds=61)
        node_of(db).periodic_tasks.run("age")
        assert count_events(copy) == 0
        assert copy.verify().ok


def test_imported_events_expire_by_their_own_time(folder: Path, clock: Any) -> None:
    with pyesdb.open(folder, durability="os") as db:
        store = db.store("shop")
        [last] = store.read("s")
        clock.move(seconds=60)
        node_of(db).periodic_tasks.run("age")
        db.update_store("shop", max_age=100)
        if store.stream_info("s").max_age:
            store.set_stream_metadata("s", max_age=100)
        before_cutoff = last.created + timedelta(seconds=10)
        store.append_many([Append("s", NewEvent("Imported"), created=before_cutoff)])
        for seconds, count in (9, 1), (2, 0):
            clock.move(seconds=seconds)
            node_of(db).periodic_tasks.run("age")
            assert count_events(store) == count


def test_the_periodic_task_checks_only_stores_where_something_may_have_expired(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(folder, durability="os") as db:
        check, checked = expiry.Expiry.check, []
        monkeypatch.setattr(
            expiry.Expiry, "check", lambda self: (checked.append(self), check(self))
        )
        for store in (db.store(), db.store("shop")):
            store.append("s", NewEvent("E"))
        for _ in range(4):
            node_of(db).periodic_tasks.run("age")
        # the second check finds the time of the next expiry
        assert checked == [runtime_of(db.store("shop")).expiry] * 2
