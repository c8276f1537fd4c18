"""API "Following and consuming": after a pause, a process does not miss stored events."""

import time
from types import SimpleNamespace
from typing import Any

import pytest

from pyesdb import DeadlineExceeded, select
from pyesdb.api.consuming import consumer as steps
from tests.support.contract.tools import new_events

PAUSE_S = 100.0


@pytest.fixture
def sub(own_store: Any) -> Any:
    """A store with three events, and a subscription to all."""
    own_store.append("s", new_events(3))
    own_store.save_subscription("sub", select.everything)
    return own_store


def test_a_nonblocking_get_finds_stored_events_despite_a_pause_at_any_point(
    sub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The clock leaps once, at each of the moments at which the call asks for the time."""
    over, moment = False, 0
    while not over:
        moment += 1
        asked = 0

        def monotonic(leap_at: int = moment) -> float:
            nonlocal asked
            asked += 1
            return time.monotonic() + (PAUSE_S if asked >= leap_at else 0)

        with monkeypatch.context() as patch, sub.consume("sub") as consumer:
            patch.setattr(steps, "time", SimpleNamespace(monotonic=monotonic))
            event = consumer.get(0)
            assert event is not None, moment
            assert event.position == 1
            over = asked < moment
    assert moment > 2


@pytest.mark.not_on(
    "server", reason="it changes parts of the engine, which a server has in its own process"
)
def test_a_command_that_timed_out_during_a_process_pause_is_retried(
    sub: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    with sub.consume("sub") as consumer:
        runtime = getattr(consumer._steps, "_target", consumer._steps).store.runtime
        submit, submit_async, late = (
            runtime.submit,
            runtime.submit_async,
            [DeadlineExceeded("late")],
        )

        def submitted(*command: Any) -> Any:
            if late:
                raise late.pop()
            return submit(*command)

        async def submitted_async(*command: Any) -> Any:
            if late:
                raise late.pop()
            return await submit_async(*command)

        monkeypatch.setattr(runtime, "submit", submitted)
        monkeypatch.setattr(runtime, "submit_async", submitted_async)
        assert consumer.get(0).position == 1
        assert not late
