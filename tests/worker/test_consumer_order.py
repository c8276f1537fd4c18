"""A test can reverse the consumers, so that it fails if they rely on an order."""

from typing import Any

from pyesdb import NewEvent, select
from pyesdb.worker.scheduling.consumer_order import use_consumer_order
from tests.support.waiting import until
from tests.support.worker.harness import Harness, result_of


def test_the_fixture_decides_which_consumer_wins(rig: Harness, pyesdb_consumer_order: str) -> None:
    worker = rig.worker()
    calls: list[tuple[str, int]] = []
    for name in "abc":

        def note(*_: object, name: str = name) -> None:
            calls.append((name, len(worker.status().turns)))

        worker.consumer(name, select.everything)(note)
    rig.db.create_store("t-1").append("s", NewEvent("E"))
    result_of(worker.run_until_idle())
    names = {"declared": "abc", "reversed": "cba"}[pyesdb_consumer_order]
    assert calls == [(name, 1) for name in names]


def test_lanes_and_projections_finish_with_an_order(local: Harness) -> None:
    def wait_for_rows(store: Any, event: Any) -> None:
        until(lambda: local.count("t-1") == 3)
        local.note(store, event)

    worker = local.worker()
    worker.projection(local.projection(), into=local.into)
    worker.consumer("notes", select.everything, parallel=2)(wait_for_rows)
    store = local.db.create_store("t-1")
    for stream in "abc":
        store.append(stream, NewEvent("E"))
    with use_consumer_order("reversed"):
        worker.run_until_idle()
    assert sorted(local.handled) == [("t-1", 1), ("t-1", 2), ("t-1", 3)]
