"""A poll for the commits of other processes does not take this process's commits for theirs."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.embedded.database import node_of
from pyesdb.engine.store import runtime as runtime_module
from pyesdb.engine.store.writing.applier import Applier


@pytest.mark.parametrize(("patience_s", "is_woken"), [(3600, False), (0, True)])
def test_a_commit_that_is_polled_before_its_announcement_wakes_no_other_follower(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, patience_s: int, is_woken: bool
) -> None:
    has_polled, publish, polls = threading.Event(), Applier.publish, list[Any]()

    def publish_after_a_poll(applier: Applier, entry: Any) -> None:
        polls.append(pool.submit(runtime.poll))
        polls[-1].add_done_callback(lambda _: has_polled.set())
        has_polled.wait()
        publish(applier, entry)

    with pyesdb.open(tmp_path, exclusive=True) as db, ThreadPoolExecutor(1) as pool:
        store = db.create_store("shop")
        runtime, follower, names = node_of(db).runtime("shop"), Mock(), frozenset([0])
        runtime.changes.join(follower, names, uses_names=True)
        runtime.changes.names.add(follower, names)
        clock = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: has_polled.set())
        with monkeypatch.context() as patch:
            patch.setattr(runtime_module, "ANNOUNCEMENT_S", patience_s)
            patch.setattr(runtime_module, "time", clock)
            patch.setattr(Applier, "publish", publish_after_a_poll)
            store.append("other", NewEvent("E"))
            polls[0].result()
        assert follower.wake.called == is_woken
