"""How long `handle` pauses after a conflict."""

from types import SimpleNamespace

import pytest

from pyesdb.api import decisions


def longest_pauses(patch: pytest.MonkeyPatch, attempt_s: float) -> list[float]:
    """The pauses of a call with a timeout of 15 s that always conflicts."""
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)
    patch.setattr(decisions, "time", clock)
    patch.setattr(decisions, "random", lambda: 1.0)
    deadline, pauses = decisions.Deadline(15), list[float]()
    while True:
        clock.now += attempt_s
        if (pause := deadline.pause_s(len(pauses))) is None:
            assert 14.8 < clock.now < 15  # the deadline has interrupted no attempt
            return pauses
        pauses.append(pause)
        clock.now += pause


def test_slower_attempts_get_longer_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    for attempt_s in 0.001, 0.02:
        attempts = [pause / attempt_s for pause in longest_pauses(monkeypatch, attempt_s)]
        assert attempts[:6] == pytest.approx([2, 4, 8, 16, 32, 32])


def test_pauses_get_shorter_as_the_deadline_approaches(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses = longest_pauses(monkeypatch, 0.02)
    assert pauses[-1] < pauses[0] / 2
    assert len(pauses) > 50


def test_a_pause_that_ends_early_causes_no_negative_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)
    monkeypatch.setattr(decisions, "time", clock)
    monkeypatch.setattr(decisions, "random", lambda: 1.0)
    deadline = decisions.Deadline(15)
    clock.now += 0.016
    assert deadline.pause_s(0) == 0.032
    assert deadline.pause_s(1) == 0
