"""What a node does by itself: one thread, started when needed, ended with the node."""

import sys
import threading
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.runtime.concurrency.periodic import PeriodicTasks
from tests.support.own_thread import patch_own_thread
from tests.support.scale.tools import node_of
from tests.support.waiting import equals, until

others: set[threading.Thread] = set()
"""Threads of databases that tests before have left for the garbage collector."""


@pytest.fixture(autouse=True)
def _look() -> None:
    others.clear()
    others.update(running())


def running() -> list[threading.Thread]:
    found = [thread for thread in threading.enumerate() if thread.name == "pyesdb-duties"]
    return [thread for thread in found if thread not in others]


def test_there_is_no_thread_before_the_first_task_or_after_stop() -> None:
    duties = PeriodicTasks()
    assert running() == []
    duties.stop()
    duties.add("late", lambda: None, 1.0)
    assert running() == []


def test_the_thread_runs_a_periodic_task() -> None:
    duties, done = PeriodicTasks(), threading.Event()
    duties.add("often", done.set, 0.001)
    duties.add("seldom", lambda: None, 1000.0)
    assert done.wait(30)
    until(lambda: equals(len(running()), 1))
    duties.stop()
    for thread in running():
        thread.join()


def test_a_failing_task_stops_no_other() -> None:
    duties = PeriodicTasks()
    done: list[str] = []

    def fails() -> None:
        done.append("fails")
        raise ValueError("broken")

    duties.add("fails", fails, 0.001)
    duties.add("works", lambda: done.append("works"), 0.001)
    until(lambda: done.count("fails") > 1 and done.count("works") > 1)
    duties.run("fails")
    duties.stop()


def test_a_task_may_close_its_own_node() -> None:
    duties, ended = PeriodicTasks(), threading.Event()

    def stops() -> None:
        duties.stop()
        ended.set()

    duties.add("stops", stops, 0.001)
    assert ended.wait(30)


def test_concurrent_add_and_stop_leave_no_thread() -> None:
    for _ in range(50):
        duties = PeriodicTasks()
        threads = [
            threading.Thread(target=duties.add, args=(str(n), lambda: None, 10.0)) for n in range(3)
        ] + [threading.Thread(target=duties.stop)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        duties.stop()
    for thread in running():
        thread.join(30)
    assert running() == []


def test_an_unclosed_database_warns_although_it_has_periodic_tasks(data_dir: Path) -> None:
    db = pyesdb.open(data_dir, durability="os")
    db.store().append("s", NewEvent("E"))
    assert "idle" in node_of(db).periodic_tasks._tasks
    holder = [db]
    del db
    with pytest.warns(ResourceWarning, match="Unclosed database"):
        holder.clear()
    for thread in running():
        thread.join(30)
    assert running() == []


def test_a_task_added_while_the_thread_waits_is_not_missed() -> None:
    duties, done = PeriodicTasks(), threading.Event()
    duties.add("seldom", lambda: None, 1000.0)
    until(lambda: duties._awaited)
    duties.add("soon", done.set, 0.001)
    assert done.wait(30)
    duties.stop()


def test_blocked_tasks_delay_no_other_and_their_threads_end_afterwards() -> None:
    duties, all_blocked = PeriodicTasks(may_overlap=True), threading.Barrier(9)

    def block(name: str) -> None:
        duties._tasks[name].pause_s = 1000.0
        all_blocked.wait()

    for name in "abcdefgh":
        duties.add(name, lambda name=name: block(name), 0.05)
    all_blocked.wait(15)
    until(lambda: len(running()) <= 3)
    duties.stop()


def test_leaving_the_with_block_interrupts_and_removes_its_task() -> None:
    duties, began, stop = PeriodicTasks(may_overlap=True), threading.Event(), threading.Event()
    with duties.running("long", lambda: began.set() or stop.wait(), 0.001, stop):
        began.wait()
    until(lambda: not running())


def test_the_exit_of_the_interpreter_waits_for_no_task(monkeypatch: pytest.MonkeyPatch) -> None:
    duties, waits = PeriodicTasks(), list[object]()
    monkeypatch.setattr(duties._finished, "wait_for", lambda *args: waits.append(args))
    with monkeypatch.context() as patch, duties.running("idle", lambda: None, 3600):
        patch_own_thread(patch, threading.Thread, "join", lambda *args: waits.append(args))
        patch_own_thread(patch, sys, "is_finalizing", lambda: True)
        duties.stop()
    assert not waits
