"""The threads that run the COMMITs of a sweep."""

import sys
import threading
from functools import partial
from queue import SimpleQueue

import pytest

from pyesdb.engine.store.writing import commit_threads
from pyesdb.engine.store.writing.commit_threads import CommitThreads
from tests.support.own_thread import patch_own_thread

WAIT_S = 30


def test_an_idle_thread_ends_and_a_later_job_gets_a_new_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(commit_threads, "IDLE_S", 0.01)
    pool, used = CommitThreads(), SimpleQueue[threading.Thread]()
    for _ in range(2):
        assert pool.run(lambda: used.put(threading.current_thread()), 1)
        thread = used.get(timeout=WAIT_S)
        thread.join(WAIT_S)
        assert not thread.is_alive()


def test_shutdown_runs_the_queued_jobs_and_refuses_further_ones() -> None:
    pool, runs = CommitThreads(), list[int]()
    for _ in range(50):
        assert pool.run(partial(runs.append, 1), 2)
    pool.shutdown()
    assert not pool.run(partial(runs.append, 2), 2)
    assert runs == [1] * 50


def test_a_job_is_refused_if_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    pool, runs = CommitThreads(), list[int]()
    with monkeypatch.context() as patch:
        patch_own_thread(patch, sys, "is_finalizing", lambda: True)
        assert not pool.run(partial(runs.append, 1), 2)
    assert pool.run(partial(runs.append, 2), 2)
    pool.shutdown()
    assert runs == [2]
