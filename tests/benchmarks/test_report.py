"""The report shows the stored results, with every loss, and nothing else."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks import __main__ as bench
from benchmarks.measuring.rounds import Case
from benchmarks.reporting import files, report, results
from benchmarks.reporting.goals import GOALS, verdicts
from benchmarks.reporting.lines import LINES, PEERS
from benchmarks.reporting.results import Result
from benchmarks.rows import PUBLISHED
from benchmarks.rows.tenants import volume
from benchmarks.rows.worker import journey, journey_scale
from tests.support.benchmarks.samples import ROW, result, write_readme


def test_the_docs_match_the_recorded_results() -> None:
    found = results.load(results.KEPT)
    assert files.stale(found) == []
    assert report.headlines(found) in (files.ROOT / files.README).read_text("utf-8")


def test_a_figure_typed_by_hand_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(files, "ROOT", tmp_path)
    readme = write_readme(tmp_path)
    found = results.load(results.KEPT)
    files.write(found)
    block = f"{files.START}\n{report.headlines(found)}\n{files.END}"
    assert readme.read_text("utf-8") == f"Before\n{block}\nAfter\n"
    monkeypatch.setattr("sys.argv", ["benchmarks", "--check-docs"])
    assert bench.main() == 0
    for path in (tmp_path / files.PAGE, readme):
        path.write_text(re.sub(r"\d(?=\D*$)", "7x", path.read_text("utf-8")), "utf-8")
    assert bench.main() == 1
    said = capsys.readouterr().out
    names = "benchmarks.md", "README.md"
    assert [name for name in names if name not in said] == []


@pytest.mark.parametrize(
    ("unit", "cells", "losses"),
    [("appends/s", "| 100 | **400** | 200 | - | - | 0.25 |", 1),
     ("ms", "| **100** | 400 | 200 | - | - | 0.50 |", 0)],
)  # fmt: skip
def test_the_summary_compares_with_the_best_peer(unit: str, cells: str, losses: int) -> None:
    found = results.load(results.KEPT)[ROW]
    samples = {"pyesdb": [100.0], "umadb": [400.0], "eventsourcing": [200.0], "apsw": [900.0]}
    found.cases = [Case("1 event", unit, samples)]
    page = report.page({ROW: found})
    assert f"| embedded | one writer ({unit}) {cells}" in page
    assert f"better than PyESDB in {losses} of 1 comparisons" in page


def measured(row: str, *cases: Case) -> dict[str, Result]:
    """A result with these cases, on the machine of the stored ones."""
    return {row: replace(results.load(results.KEPT)[ROW], row=row, cases=list(cases))}


def test_all_pages_show_the_quotient_of_the_printed_figures() -> None:
    ours, theirs = [100.0, 300.0, 900.0], [200.0, 100.0, 300.0]  # most rounds have the ratio 3
    samples = {"pyesdb": ours, "apsw": theirs, "umadb": theirs}
    found = measured(ROW, Case("1 event", "appends/s", samples))
    for page in (report.page, report.headlines):
        assert " 1.50" in page(found)
        assert " 3.00" not in page(found)


def test_results_that_are_not_comparable_are_shown_without_a_ratio() -> None:
    samples = {"pyesdb": [100.0], "umadb": [400.0]}
    found = measured("cluster", Case("1 event", "events/s", samples), Case("64 writers", "a/s"))
    assert "| cluster | one writer (events/s) | 100 | 400 | - | - | - | - |" in report.page(found)


def with_journey_and_volume() -> dict[str, Result]:
    rates = [
        Case(
            volume.case_name(volume.MANY, disk),
            "appends/s",
            {volume.OURS: [rate], volume.UMADB: [10.0]},
        )
        for disk, rate in ((volume.REAL, 71.0), (volume.EMULATED, 77.7))
    ]
    samples = {journey.OURS: [30.0], journey.POSTGRES: [20.0], journey.PEER: [10.0]}
    whole = Case(journey.MANY, "events/s", samples), Case(journey.DELAY, "ms", samples)
    samples = {journey_scale.ONE: [8.0], journey_scale.DEFAULT: [19.0], journey.PEER: [10.0]}
    scale = [Case(journey_scale.LARGE, "events/s", samples)]
    stored = results.load(results.KEPT)
    for row, cases in {"volume": rates, "journey": whole, "journey_scale": scale}.items():
        for case in cases:
            stored[row].case(case.name).samples = case.samples
    return stored


def test_the_headlines_start_with_the_journey_benchmark_and_cover_both_disks() -> None:
    lines = report.headlines(with_journey_and_volume()).splitlines()
    assert len([files.START, *lines, files.END]) <= 12
    assert lines[2].endswith("tenants (events/s) | 30 | eventsourcing, PostgreSQL: 10 | 3.00 |")
    assert [line.split(" | ")[2] for line in lines[3:6]] == ["19", "71", "77.7"]


def test_each_result_on_the_emulated_volume_is_marked_as_emulated() -> None:
    found = with_journey_and_volume()
    for page in (report.page, report.headlines):
        lines = [line for line in page(found).splitlines() if " 77.7 " in line.replace("*", "")]
        assert lines
        assert [line for line in lines if "emulated" not in line] == []


def test_every_line_of_the_summary_has_a_result() -> None:
    found = results.load(results.KEPT)
    for line in report.measured(LINES, found):
        assert results.figure(found[line.row].case(line.case), line.ours), line


def test_a_reason_is_shown_only_while_its_goal_is_missed(monkeypatch: pytest.MonkeyPatch) -> None:
    met, missed = {ROW: result()}, {ROW: result(500)}
    monkeypatch.setattr(report, "reasons", lambda: {"single-apsw": "The disk is slow."})
    assert "The disk is slow." not in report.page(met)
    assert "| at least 0.8 | 0.50 | Missed. The disk is slow. |" in report.page(missed)
    monkeypatch.setattr(report, "reasons", dict)
    assert "Missed. Not profiled." in report.page(missed)


def test_every_missed_goal_has_a_reason() -> None:
    missed = {v.goal.key for v in verdicts(results.load(results.KEPT)) if not v.is_met}
    assert missed - report.reasons().keys() == set(), "add them to benchmarks/notes.toml"


def test_every_note_refers_to_an_existing_goal_or_row() -> None:
    assert report.reasons().keys() - {goal.key for goal in GOALS} == set()
    assert report.methods().keys() == set(PUBLISHED)


def three_alike() -> dict[str, Result]:
    """Results of version 9.0.0 from one machine. The last one is the newest."""
    return {
        row: replace(result(), row=row, taken=f"2030-01-0{day}", versions={"pyesdb": "9.0.0"})
        for day, row in enumerate("ABC", start=1)
    }


def test_the_page_states_the_version_and_the_machine_once() -> None:
    used = three_alike()
    text = report.provenance(used)
    assert text.count("9.0.0") == 1
    assert text.count(used["A"].machine_name) == 1
    assert "`A`" not in text
    assert results.find_outdated(used, "9.0.0") == []
    assert len(results.find_outdated(used, "9.0.1")) == len(used)


def test_a_result_of_another_version_is_marked_and_outdated() -> None:
    used = three_alike()
    used["A"].versions = {"pyesdb": "8.0.0"}
    assert "was 9.0.0.\nFor `A`, it was 8.0.0." in report.provenance(used)
    assert results.find_outdated(used, "9.0.0") == ["A: measured with 8.0.0, not with 9.0.0"]


@pytest.mark.parametrize("key", ["cpu", "cores", "system", "python"])
def test_a_result_from_another_machine_is_marked_and_outdated(key: str) -> None:
    used = three_alike()
    used["A"].machine = used["A"].machine | {key: "another"}
    assert f"For `A`, it was {used['A'].machine_name}." in report.provenance(used)
    assert results.find_outdated(used, "9.0.0") == ["A: measured on another machine than C"]


def test_every_case_with_a_peer_is_in_the_report() -> None:
    stored = results.load(results.KEPT)
    measured_peers = {
        (row, case.name, max((peer for peer in PEERS if who.startswith(peer)), key=len))
        for row in stored
        for case in stored[row].cases
        for who in case.samples
        if who.startswith(tuple(PEERS))
    }
    shown = {
        (line.row, line.case, peer)
        for line in LINES
        for peer in report._compare(line, stored).peers
    }
    # That case only counts the appends that were checked after the kill.
    assert measured_peers - shown == {("recovery", "acknowledged, all of them kept", "umadb")}


def test_only_the_published_rows_have_lines_and_stored_results() -> None:
    assert {line.row for line in LINES} == set(PUBLISHED)
    assert {path.stem for path in results.KEPT.iterdir()} == set(PUBLISHED)
