"""The rings that hold a server's figures over time."""

import pytest

from pyesdb.server.monitoring import history as module
from pyesdb.server.monitoring.history import PERIODS, SeriesHistory

START = 1_800_000_007.0


def test_a_steady_rate_is_flat_however_irregular_the_samples_are() -> None:
    history, now = SeriesHistory(START), START
    for pause in [3, 17, 15, 44, 29] * 40:
        history.advance(now + pause)
        history.record("position", 2 * (now - START), 2 * (now + pause - START))
        now += pause
    for period, (step, steps) in PERIODS.items():
        trace = history.window([("position", 2 * (now - START))], period)
        rates = trace.rates().values
        known = [rate for rate in rates if rate is not None]
        assert len(rates) == steps
        assert rates[-len(known) :] == pytest.approx([120] * len(known))
        assert abs(len(known) - min(steps, (now - START) / step)) < 2
        assert trace.last_rate() == pytest.approx(120)


def test_a_series_has_a_gap_before_the_start_and_drops_changes_older_than_its_period() -> None:
    history = SeriesHistory(START)
    history.advance(START + 30)
    history.record("a", 1, 5)
    history.advance(START + 120)
    both = [("a", 5), ("constant", 10)]
    assert history.window(both, "1h").levels().values == [None] * 57 + [15, 15, 15]
    assert history.window(both, "1h", max).levels().values[-1] == 10
    assert history.window(both, "1h").growth == 4
    history.advance(START + 4000)
    assert history.window(both, "1h").rates().values == [0] * 60
    assert history.window(both, "24h").growth == 4


def test_a_series_shows_a_gap_if_no_ring_buffer_is_free(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RINGS_MAX", 1)
    history = SeriesHistory(START)
    history.advance(START + 60)
    history.record("first", 0, 1)
    history.record("second", 0, 1)
    assert history.window([("first", 1)], "1h").last_rate() == pytest.approx(1)
    assert history.window([("second", 1)], "1h").last_rate() is None
    history.advance(START + 2000)
    history.record("second", 1, 3)  # the first series changed longest ago
    assert list(history._rings) == ["second"]
    assert history.window([("second", 3)], "1h").growth == 2
