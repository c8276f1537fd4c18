"""The benchmark of erasures runs, and fails if a ratio exceeds its limit."""

import pytest

from benchmarks import erasure


@pytest.mark.slow
def test_a_small_run_measures_each_figure(tmp_path, monkeypatch):
    monkeypatch.setattr(erasure, "ROUNDS", 1)
    figures = erasure.measure(tmp_path, events=20_000)
    assert [figure.title for figure in figures] == [
        "erase_person in 2,000 events",
        "erase_person in 20,000 events",
        "restore of 1,000 events with 20 erasures",
    ]


@pytest.mark.parametrize(("seconds", "code"), [(2.0, 0), (2.1, 1)])
def test_the_exit_code_follows_the_limit(seconds, code):
    assert erasure.report([erasure.Figure("an erasure", seconds, baseline=1, limit=2)]) == code
