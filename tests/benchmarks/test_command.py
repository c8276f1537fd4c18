"""`python -m benchmarks`: its exit code, and what it stores and publishes."""

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks import __main__ as bench
from benchmarks.measuring.plan import Plan
from benchmarks.reporting import files, machine, results
from benchmarks.reporting.results import Result
from benchmarks.rows import PUBLISHED
from tests.support.benchmarks.samples import ROW, result, write_readme

Run = Callable[..., int]
Capture = pytest.CaptureFixture[str]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Run the command on a copy of the stored results, with an outcome for each named row."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(bench, "KEPT", shutil.copytree(results.KEPT, tmp_path / "kept"))
    monkeypatch.setattr(files, "ROOT", tmp_path)
    write_readme(tmp_path)

    def run_command(*options: str, **outcomes: Result | Exception) -> int:
        def measure(row: str, *_: object) -> Result:
            if isinstance(outcome := outcomes[row], Exception):
                raise outcome
            return outcome

        monkeypatch.setattr(bench, "_measure", measure)
        monkeypatch.setattr("sys.argv", ["bench", *options, *(f"--row={row}" for row in outcomes)])
        return bench.main()

    return run_command


def is_unchanged() -> bool:
    return results.load(bench.KEPT) == results.load(results.KEPT)


def test_a_complete_result_is_published_even_if_it_misses_its_goal(run: Run) -> None:
    slow = result(123, {"umadb": "not offered: it is a server"})
    assert run(single_writer=slow) == 0
    assert results.load(bench.KEPT)[ROW] == slow
    assert "| 0.12 | Missed." in files.PAGE.read_text("utf-8")
    assert "| 123 |" in files.README.read_text("utf-8")


@pytest.mark.parametrize("options", [[], ["--quick"]])
def test_a_missing_contestant_without_a_goal_is_listed_and_not_recorded(
    run: Run, options: list[str], capsys: Capture
) -> None:
    assert run(*options, single_writer=result(absent={"message-db": "npm is not installed"})) == 1
    assert f"{ROW}, 1 event, message-db: npm is not installed" in capsys.readouterr().out
    assert is_unchanged()


@pytest.mark.parametrize("who", ["pyesdb", "apsw"])
def test_a_figure_that_is_missing_without_a_reason_fails_the_run(
    run: Run, who: str, capsys: Capture
) -> None:
    incomplete = result()
    del incomplete.cases[0].samples[who]
    assert run(single_writer=incomplete) == 1
    assert f"{who}: no figure" in capsys.readouterr().out
    assert is_unchanged()


def test_a_row_that_raises_fails_the_run_after_the_other_rows(run: Run, capsys: Capture) -> None:
    before = results.load(bench.KEPT)
    batches = replace(before["batches"], taken="2030-01-01 00:00")
    assert run(single_writer=TimeoutError("the workers have stalled"), batches=batches) == 1
    assert f"{ROW}: TimeoutError: the workers have stalled" in capsys.readouterr().out
    assert results.load(bench.KEPT) == before | {"batches": batches}


def test_a_run_without_rows_measures_only_the_published_cases(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    stored = results.load(bench.KEPT)
    has_variants: dict[str, bool] = {}

    def measure(row: str, make: Callable[[Path], Plan], home: Path) -> Result:
        has_variants[row] = make(home).has_variants
        return stored[row]

    monkeypatch.setattr(bench, "_measure", measure)
    monkeypatch.setattr("sys.argv", ["bench"])
    assert bench.main() == 0
    assert has_variants == dict.fromkeys(PUBLISHED, False)


def test_an_unpublished_row_is_not_kept(run: Run) -> None:
    assert run(reads=replace(result(), row="reads")) == 0
    assert results.load(bench.LAST_OUT).keys() == {"reads"}
    assert is_unchanged()


def test_a_batch_names_the_rows_that_are_still_outdated(
    run: Run, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    monkeypatch.setattr(machine, "read_version", lambda: "99.0.0")
    renewed = replace(result(), taken="2099-01-01 00:00", versions={"pyesdb": "99.0.0"})
    assert run(single_writer=renewed) == 0
    printed = capsys.readouterr().out
    assert [row for row in PUBLISHED if f"  {row}: measured" not in printed] == [ROW]


@pytest.mark.parametrize("option", ["--quick", "--variants"])
def test_a_run_with_another_method_publishes_nothing(run: Run, option: str) -> None:
    assert run(option, single_writer=result()) == 0
    assert results.load(bench.LAST_OUT) == {ROW: result()}
    assert is_unchanged()
    assert not files.PAGE.exists()


@pytest.mark.parametrize("option", ["--docs", "--check-docs"])
def test_the_report_needs_a_result_for_every_row(run: Run, option: str, capsys: Capture) -> None:
    assert (run("--docs"), run(option)) == (0, 0)
    (bench.KEPT / "batches.json").unlink()
    assert run(option) == 1
    assert "batches: no stored result" in capsys.readouterr().out


def test_a_readme_without_markers_is_not_up_to_date(run: Run) -> None:
    files.README.write_text("No figures.", "utf-8")
    with pytest.raises(ValueError, match="must contain"):
        run("--check-docs")
