"""The benchmark of a large store runs, and a missed figure makes it fail."""

from argparse import Namespace
from pathlib import Path
from unittest.mock import patch

import pytest

import pyesdb
from benchmarks.large_store import shop
from benchmarks.large_store.__main__ import Report, copy_filled, main, prepare


@pytest.mark.parametrize(
    ("cost", "rate", "is_short"), [(2, 3, False), (2.1, 3, True), (2, 2.9, True)]
)
def test_only_a_missed_requirement_is_short(cost: float, rate: float, is_short: bool) -> None:
    report = Report()
    report.at_most("cost", "", cost, 2, 1.2)
    report.at_least("rate", "", rate, 3, 10)
    assert report.is_short == is_short


@pytest.mark.slow
def test_only_a_complete_store_is_kept_and_no_part_changes_it(tmp_path: Path) -> None:
    options = Namespace(prepared=tmp_path / "prepared", folder=tmp_path, checks=1)
    failing_fill = patch.object(shop, "add_snapshots_and_deadlines", side_effect=InterruptedError)
    with failing_fill, pytest.raises(InterruptedError):
        prepare(options, 2000)
    prepare(options, 2000)
    for _ in range(2):
        with failing_fill, copy_filled(options, 2000) as copy, pyesdb.open(copy / "data") as db:
            assert db.store().stats().snapshots == 2
            assert db.store().append("audit", pyesdb.NewEvent("Seen")).position == 2001


@pytest.mark.long
@pytest.mark.timeout(600)
def test_every_part_runs_at_a_tiny_size(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    sizes = ["--events", "2000", "2000", "--checks", "5", "--transferred", "2000", "--rounds", "1"]
    code = main([*sizes, "--folder", str(tmp_path)])
    output = capsys.readouterr().out
    assert (output.count("== "), code) == (6, int("SHORT" in output))
