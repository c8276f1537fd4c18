"""The benchmark of a large store runs, and a missed figure makes it fail."""

from pathlib import Path

import pytest

from benchmarks.large_store.__main__ import Report, main


@pytest.mark.parametrize(
    ("cost", "rate", "is_short"), [(2, 3, False), (2.1, 3, True), (2, 2.9, True)]
)
def test_only_a_missed_requirement_is_short(cost: float, rate: float, is_short: bool) -> None:
    report = Report()
    report.at_most("cost", "", cost, 2, 1.2)
    report.at_least("rate", "", rate, 3, 10)
    assert report.is_short == is_short


@pytest.mark.long
@pytest.mark.timeout(600)
def test_every_part_runs_at_a_tiny_size(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    sizes = ["--events", "2000", "2000", "--checks", "5", "--transferred", "2000", "--rounds", "1"]
    code = main([*sizes, "--folder", str(tmp_path)])
    output = capsys.readouterr().out
    assert (output.count("== "), code) == (5, int("SHORT" in output))
