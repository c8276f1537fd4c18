"""`python -m benchmarks` against what was landed: its exit code, and what it writes where."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks import __main__ as bench
from benchmarks.measuring.rounds import Case
from benchmarks.reporting import report, results
from benchmarks.reporting.results import Result
from tests.support.benchmarks.samples import ROW, STEADY, result, slowed

FULL = {"cpu": "a", "cores": 2, "system": "b", "python": "c", "fdatasync_us": 1.0,
        "others_cores": 0.0}  # fmt: skip
Run = Callable[..., int]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run one row with the given results instead of measurements. The first one is landed."""
    kept = tmp_path / "kept"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(bench, "KEPT", kept)
    monkeypatch.setattr(report, "ROOT", tmp_path)

    def measured(landed: Result, *found: Result, words: str = "") -> int:
        for each in (landed, *found):
            each.machine = dict(FULL)
        results.save(landed, results.place(kept, landed.size))
        left = list(found)
        monkeypatch.setattr(bench, "_measure", lambda *_: left.pop(0))
        monkeypatch.setattr("sys.argv", ["benchmarks", "--row", ROW, *words.split()])
        code = bench.main()
        assert left == []
        return code

    return measured


def landed(size: str = "full") -> Result:
    return results.load(results.place(bench.KEPT, size))[ROW]


def test_a_result_without_a_regression_is_recorded(run: Run, tmp_path: Path) -> None:
    assert run(result(size="full"), slowed(result(size="full"), 0.9)) == 0
    assert landed().cases[0].samples["pyesdb"][0] == 900
    assert "0.90" in (tmp_path / report.RESULTS).read_text("utf-8")
    assert "| 900 |" in (tmp_path / report.SUMMARY).read_text("utf-8")


def test_a_regression_fails_and_is_not_recorded(
    run: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(result(size="full"), slowed(result(size="full"), 0.5)) == 1
    assert landed().cases[0].samples["pyesdb"] == STEADY
    assert not (tmp_path / "docs").exists()
    said = capsys.readouterr().out
    assert "REGRESSED" in said
    assert "--accept" in said
    assert results.load(bench.LAST_OUT)[ROW].cases[0].samples["pyesdb"][0] == 500


def test_an_accepted_regression_is_recorded(run: Run) -> None:
    slow = slowed(result(size="full"), 0.5)
    assert run(result(size="full"), slow, words="--accept") == 0
    assert landed().cases[0].samples["pyesdb"][0] == 500


def test_a_missing_contestant_without_a_goal_is_listed_and_not_recorded(
    run: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    then, now = result(size="full"), result(size="full")
    then.cases[0].samples["message-db"] = STEADY
    now.cases[0].absent["message-db"] = "npm is not installed"
    assert run(then, now) == 0
    assert f"{ROW}, 1 event, message-db: npm is not installed" in capsys.readouterr().out
    assert "message-db" in landed().cases[0].samples


@pytest.mark.usefixtures("run")
def test_a_row_that_raises_fails_the_run_after_the_other_rows(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def measure(row: str, *_: object) -> Result:
        if row == ROW:
            raise TimeoutError("the workers have stalled")
        cases = [Case("100 events", "events/s", {"pyesdb": STEADY})]
        return replace(result(size="full"), row=row, machine=dict(FULL), cases=cases)

    monkeypatch.setattr(bench, "_measure", measure)
    monkeypatch.setattr("sys.argv", ["benchmarks", "--row", ROW, "--row", "batches"])
    assert bench.main() == 1
    said = capsys.readouterr()
    assert f"FAILED without a result: {ROW}." in said.out
    assert "the workers have stalled" in said.err
    assert list(results.load(bench.KEPT)) == ["batches"]


def test_an_uncertain_result_is_measured_once_more(
    run: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    noisy = result([500.0, 1000.0, 600.0, 1010.0, 550.0], size="full")
    assert run(result(size="full"), noisy, result(size="full")) == 0
    assert "measured again, because rounds overlap: single-apsw" in capsys.readouterr().out
    assert landed().rounds == 10
    assert run(result(size="full"), noisy, noisy) == 1


def test_a_quick_run_is_compared_and_recorded_with_quick_results(run: Run, tmp_path: Path) -> None:
    assert run(result(), slowed(result(), 0.5), words="--quick") == 1
    assert landed("quick").cases[0].samples["pyesdb"] == STEADY
    assert run(result(), slowed(result(), 0.9), words="--quick") == 0
    assert landed("quick").cases[0].samples["pyesdb"][0] == 900
    assert run(result(), slowed(result(), 0.5), words="--quick --accept") == 0
    assert landed("quick").cases[0].samples["pyesdb"][0] == 500
    assert results.load(bench.KEPT) == {}
    for page in (report.SUMMARY, report.RESULTS):
        assert "quick runs" in (tmp_path / page).read_text("utf-8")


def test_a_full_result_does_not_affect_a_quick_run(run: Run) -> None:
    results.save(result(), results.place(bench.KEPT, "quick"))
    full = slowed(result(size="full"), 0.1)
    assert run(full, slowed(result(), 0.5), words="--quick") == 1
    assert run(full, slowed(result(), 0.9), words="--quick") == 0
    assert (landed().size, landed("quick").size) == ("full", "quick")
    assert landed().cases[0].samples["pyesdb"][0] == 100


def test_a_full_run_is_not_compared_with_a_quick_one(
    run: Run, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(result(), slowed(result(size="full"), 0.5)) == 0
    assert f"{ROW}: nothing landed: no full result to compare with" in capsys.readouterr().out
    assert (landed().size, landed("quick").size) == ("full", "quick")


def test_a_result_for_another_folder_is_compared_but_not_recorded(run: Run, tmp_path: Path) -> None:
    words = f"--out {tmp_path / 'elsewhere'}"
    assert run(result(size="full"), slowed(result(size="full"), 0.5), words=words) == 1
    assert run(result(size="full"), slowed(result(size="full"), 0.9), words=words) == 0
    assert landed().cases[0].samples["pyesdb"] == STEADY
    assert results.load(tmp_path / "elsewhere")[ROW].cases[0].samples["pyesdb"][0] == 900


@pytest.mark.parametrize("words", ["--out kept", "--out kept/quick", "--out else --accept"])
def test_no_option_records_a_result_without_the_comparison(run: Run, words: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        run(result(size="full"), result(size="full"), words=words)
    assert landed().cases[0].samples["pyesdb"] == STEADY
