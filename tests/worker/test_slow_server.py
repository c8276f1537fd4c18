"""A server that answers slowly is not a failure of a projection."""

from typing import Any

import pytest

from pyesdb import DeadlineExceeded, NewEvent
from pyesdb.client.store import RemoteStore
from pyesdb.model.calls.queries import Examine
from pyesdb.projections.transactions import origin
from tests.support.waiting import reaches
from tests.support.worker.harness import Harness

pytestmark = pytest.mark.parametrize("rig", ["threads-server", "tasks-server"], indirect=True)


def slow_down(monkeypatch: pytest.MonkeyPatch, answer_s: float) -> list[float]:
    """Fail each query of a follower whose timeout is below `answer_s`, and list those timeouts."""
    build, timeouts = RemoteStore._query_call, list[float]()

    def build_or_time_out(store: RemoteStore, query: Any, timeout_s: float | None) -> Any:
        if isinstance(query, Examine) and timeout_s is not None and timeout_s < answer_s:
            timeouts.append(timeout_s)
            raise DeadlineExceeded("the server did not answer in time", unanswered=True)
        return build(store, query, timeout_s)

    monkeypatch.setattr(RemoteStore, "_query_call", build_or_time_out)
    return timeouts


def test_a_backlog_is_read_from_a_slow_server(
    rig: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig.db.create_store("t-1").append("s", [NewEvent("E") for _ in range(300)])
    timeouts, worker = slow_down(monkeypatch, 1.5), rig.worker()
    worker.projection(rig.projection(), into=rig.into)
    with rig.running(worker):
        rig.until(lambda: reaches(rig.count("t-1"), 300) or bool(worker.status().failures))
        assert worker.status().failures == ()
    assert timeouts


def test_a_server_that_never_answers_is_reported(
    rig: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    rig.db.create_store("t-1").append("s", NewEvent("E"))
    worker = rig.worker()
    slow_down(monkeypatch, 1000)
    monkeypatch.setattr(origin, "_SLOW_READ_S", 0.005)
    monkeypatch.setattr(origin, "_SLOW_READ_MAX_S", 0.02)
    worker.projection(rig.projection(), into=rig.into)
    with rig.running(worker):
        rig.until(lambda: bool(worker.status().failures))
