"""Only one event at a time gets its last attempt after a crash."""

from types import SimpleNamespace
from typing import Any

from pyesdb.model.subscriptions import LATE
from pyesdb.worker.consumers.crash_suspects import GAP_S, WAITS, CrashSuspects, is_suspect


def delivered(reason: str, attempt: int = 11) -> Any:
    return SimpleNamespace(last_reason=reason, attempt=attempt)


def test_an_ordinary_restart_or_failure_makes_no_suspect() -> None:
    events = delivered(LATE, 2), delivered("KeyError"), delivered(LATE)
    assert [is_suspect(event, 10) for event in events] == [False, False, True]
    assert not is_suspect(events[0], 0)


def test_a_suspect_waits_for_the_running_one_unless_that_one_hangs() -> None:
    suspects, first, second = CrashSuspects(), delivered(WAITS), delivered(WAITS)
    assert suspects.try_begin(delivered(LATE), 3600) > GAP_S / 2
    assert not suspects.try_begin(first, 3600)
    assert not suspects.end(second)
    assert suspects.try_begin(second, 3600) > GAP_S / 2
    assert suspects.end(first)
    assert not suspects.try_begin(second, 0)
    assert not suspects.try_begin(first, 3600)
