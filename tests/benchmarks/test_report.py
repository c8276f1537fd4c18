"""The page and the pictures of the docs are made of the landed results, and of nothing else."""

from __future__ import annotations

import re
import tomllib
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from benchmarks import __main__ as bench
from benchmarks.measuring.rounds import Case
from benchmarks.reporting import chart, regression, report, results, summary
from benchmarks.reporting.goals import GOALS, verdicts
from benchmarks.reporting.results import Result
from benchmarks.rows import ROWS
from benchmarks.rows.tenants import volume
from benchmarks.rows.worker import journey, journey_scale
from tests.support.benchmarks.samples import ROW, result, slowed

SVG = "{http://www.w3.org/2000/svg}"


def test_the_docs_match_the_recorded_results() -> None:
    found = results.shown(results.KEPT)
    assert report.stale(found) == []
    assert summary.headlines(found) in (report.ROOT / report.README).read_text("utf-8")


def test_a_figure_typed_by_hand_is_noticed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(report, "ROOT", tmp_path)
    readme = tmp_path / report.README
    readme.write_text(f"Before\n{report.START}\nold\n{report.END}\nAfter\n", "utf-8")
    found = results.shown(results.KEPT)
    report.write(found)
    block = f"{report.START}\n{summary.headlines(found)}\n{report.END}"
    assert readme.read_text("utf-8") == f"Before\n{block}\nAfter\n"
    monkeypatch.setattr("sys.argv", ["benchmarks", "--check-docs"])
    assert bench.main() == 0
    picture = next((tmp_path / report.CHARTS).glob("*.svg"))
    for path in (tmp_path / report.SUMMARY, tmp_path / report.RESULTS, readme, picture):
        path.write_text(re.sub(r"\d(?=\D*$)", "7x", path.read_text("utf-8")), "utf-8")
    (picture.parent / "gone.svg").touch()
    assert bench.main() == 1
    said = capsys.readouterr().out
    names = "benchmarks.md", "RESULTS.md", "README.md", picture.name, "gone.svg"
    assert [name for name in names if name not in said] == []


def test_a_full_result_is_shown_before_a_quick_one(tmp_path: Path) -> None:
    full = results.load(results.KEPT)[ROW]
    results.save(replace(full, size="quick"), results.place(tmp_path, "quick"))
    for page in (report.page, summary.page, summary.headlines):
        assert "quick runs" in page(results.shown(tmp_path))
    results.save(full, tmp_path)
    for page in (report.page, summary.page, summary.headlines):
        assert "quick" not in page(results.shown(tmp_path)).replace("--quick --row server", "")


@pytest.mark.parametrize(
    ("unit", "cells", "losses"),
    [("appends/s", "| 100 | **400** | 200 | - | - | 0.25 |", 1),
     ("ms", "| **100** | 400 | 200 | - | - | 0.50 |", 0)],
)  # fmt: skip
def test_the_summary_compares_with_the_best_peer(unit: str, cells: str, losses: int) -> None:
    found = results.shown(results.KEPT)[ROW]
    samples = {"pyesdb": [100.0], "umadb": [400.0], "eventsourcing": [200.0], "apsw": [900.0]}
    found.cases = [Case("1 event", unit, samples)]
    page = summary.page({ROW: found})
    assert f"| embedded | one writer ({unit}) {cells}" in page
    assert f"better than PyESDB in {losses} of 1 comparisons" in page


def measured(row: str, *cases: Case) -> dict[str, Result]:
    """A result with these cases, on the machine of the stored ones."""
    return {row: replace(results.load(results.KEPT)[ROW], row=row, cases=list(cases))}


def test_all_pages_show_the_median_of_the_ratios_per_round() -> None:
    ours, theirs = [100.0, 300.0, 900.0], [200.0, 100.0, 300.0]  # the medians' quotient is 1.5
    samples = {"pyesdb": ours, "apsw": theirs, "umadb": theirs}
    found = measured(ROW, Case("1 event", "appends/s", samples))
    for page in (report.page, report.table, summary.page, summary.headlines):
        assert " 3.00" in page(found)
        assert " 1.50" not in page(found)


def test_results_that_are_not_comparable_are_shown_without_a_ratio() -> None:
    samples = {"pyesdb": [100.0], "umadb": [400.0]}
    found = measured("cluster", Case("1 event", "events/s", samples), Case("64 writers", "a/s"))
    assert "| cluster | one writer (events/s) | 100 | 400 | - | - | - | - |" in summary.page(found)
    assert "| 1 event (events/s) | 100 | 400 |" in report.page(found)


def with_journey_and_volume() -> dict[str, Result]:
    rates = [
        Case(volume.case_name(load, disk), "appends/s", {volume.OURS: [rate], volume.UMADB: [10.0]})
        for load in volume.STORES
        for disk, rate in ((volume.REAL, 71.0), (volume.EMULATED, 77.7))
    ]
    samples = {journey.OURS: [30.0], journey.POSTGRES: [20.0], journey.PEER: [10.0]}
    whole = Case(journey.MANY, "events/s", samples), Case(journey.DELAY, "ms", samples)
    samples = {journey_scale.ONE: [8.0], journey_scale.THREE: [19.0], journey.PEER: [10.0]}
    scale = measured("journey_scale", Case(journey_scale.LARGE, "events/s", samples))
    chosen = measured("volume", *rates) | measured("journey", *whole) | scale
    return results.shown(results.KEPT) | chosen


def test_the_headlines_start_with_the_journey_benchmark_and_cover_both_disks() -> None:
    lines = summary.headlines(with_journey_and_volume()).splitlines()
    assert len([report.START, *lines, report.END]) <= 12
    assert lines[2].endswith("tenants (events/s) | 30 | eventsourcing, PostgreSQL: 10 | 3.00 |")
    assert [line.split(" | ")[2] for line in lines[3:7]] == ["8", "19", "71", "77.7"]


def with_processes(who: str, rate: float) -> dict[str, Result]:
    samples = {journey_scale.ONE: [8.0], who: [rate], journey.PEER: [10.0]}
    return measured("journey_scale", Case(journey_scale.LARGE, "events/s", samples))


@pytest.mark.parametrize(
    ("who", "count", "other"),
    [(journey_scale.THREE, "three", "six"), (journey_scale.SIX, "six", "three")],
)
def test_a_figure_has_the_label_of_the_recorded_contestant(
    who: str, count: str, other: str
) -> None:
    found = with_processes(who, 19.0)
    for page in (report.page, report.table, summary.page, summary.headlines):
        lines = [line for line in page(found).splitlines() if not line.startswith("- ")]
        assert [line for line in lines if f"{count} processes" in line and " 1.90" in line]
        assert [line for line in lines if f"{other} processes" in line] == []


@pytest.mark.parametrize(("rate", "is_worse"), [(19.0, False), (9.0, True)])
def test_a_contestant_is_compared_with_the_one_that_it_replaces(
    rate: float, *, is_worse: bool
) -> None:
    then, now = with_processes(journey_scale.SIX, 15.0), with_processes(journey_scale.THREE, rate)
    changes = regression.compare(then, now)
    assert bool(regression.obstacle(changes)) is is_worse
    assert regression.doubtful(changes) == []


def test_each_result_on_the_emulated_volume_is_marked_as_emulated() -> None:
    found = with_journey_and_volume()
    for page in (report.page, report.table, summary.page, summary.headlines):
        lines = [line for line in page(found).splitlines() if " 77.7 " in line.replace("*", "")]
        assert lines
        assert [line for line in lines if "emulated" not in line] == []


def test_the_summary_has_one_line_per_workload_with_or_without_volume_results() -> None:
    found = with_journey_and_volume()
    for rows in (found, {row: found[row] for row in found.keys() - {"volume", "journey"}}):
        page = summary.page(rows)
        for workload in (" on one store", " over 50 stores", " over 2,000 stores"):
            assert page.count(f"| server | 64 asyncio tasks{workload} (") == 1
        assert ("emulated" in page) is ("volume" in rows)


def test_every_line_of_the_summary_has_a_result() -> None:
    found = results.shown(results.KEPT)
    for line in summary.measured([*summary.RATES, *summary.COSTS], found):
        assert results.figure(found[line.row].case(line.case), line.ours), line


def test_a_reason_is_shown_only_while_its_goal_is_missed(monkeypatch: pytest.MonkeyPatch) -> None:
    met = measured(ROW, *result().cases)
    missed = {ROW: slowed(met[ROW], 0.5)}
    monkeypatch.setattr(report, "reasons", lambda: {"single-apsw": "The disk is slow."})
    assert "The disk is slow." not in report.page(met)
    assert "(at least 0.8): missed |\n\n- The disk is slow.\n" in report.page(missed)
    monkeypatch.setattr(report, "reasons", dict)
    assert 'Missed, and not profiled: "1 event"' in report.page(missed)


def test_the_page_explains_why_a_compared_system_has_no_result() -> None:
    found = measured(ROW, *result(absent={"umadb": "failed: no answer"}).cases)
    assert "- UmaDB: failed: no answer." in report.page(found)


def test_every_missed_goal_has_a_reason() -> None:
    missed = {v.goal.key for v in verdicts(results.shown(results.KEPT)) if v.met is False}
    assert missed - report.reasons().keys() == set(), "add them to benchmarks/notes.toml"


def test_every_note_refers_to_an_existing_goal_or_row() -> None:
    assert report.reasons().keys() - {goal.key for goal in GOALS} == set()
    notes = tomllib.loads(report.NOTES.read_text("utf-8"))["missed"]
    assert sum(len(note["goals"]) for note in notes) == len(report.reasons())
    assert report.methods().keys() == set(ROWS)


def drawn(case: Case) -> ET.Element:
    found = result()
    found.cases = [case]
    text = chart.svg(found, report.LABELS)
    assert text == chart.svg(found, report.LABELS)
    return ET.fromstring(text)


def widths(picture: ET.Element) -> dict[str, float]:
    """Of each colour, the length of its bar."""
    bars = [bar for bar in picture.iter(f"{SVG}rect") if bar.get("class") != "back"]
    return {str(bar.get("class")): float(bar.attrib["width"]) for bar in bars}


def test_the_chart_draws_the_median_as_a_bar_and_the_range_as_an_error_bar() -> None:
    samples = {"pyesdb": [100.0, 300.0, 200.0], "apsw": [400.0] * 3, "umadb": [100.0] * 3}
    picture = drawn(Case("1 event", "appends/s", samples))
    scale = chart.RIGHT - chart.LEFT
    assert widths(picture) == {"limit": scale, "ours": scale / 2, "peer": scale / 4}
    whisker = [path.attrib["d"] for path in picture.iter(f"{SVG}path")][1]
    ends = re.match(r"M([\d.]+) [\d.]+H([\d.]+)", whisker)
    assert ends is not None
    assert [float(end) - chart.LEFT for end in ends.groups()] == [scale / 4, 3 * scale / 4]
    texts = [text.text for text in picture.iter(f"{SVG}text")]
    assert texts[:3] == ["1 event (appends/s)", "bare apsw (limit)", "400"]


def test_the_chart_sorts_bars_ascending_where_lower_is_better() -> None:
    picture = drawn(Case("start", "ms", {"pyesdb": [2.0], "apsw": [4.0]}, {"umadb": "not <here>"}))
    texts = [text.text for text in picture.iter(f"{SVG}text")]
    assert texts == [
        "start (ms, less is better)", "PyESDB", "2", "bare apsw (limit)", "4", "UmaDB",
        "not <here>",
    ]  # fmt: skip


def test_the_pages_name_the_benchmarks_that_ran_on_another_processor() -> None:
    machine = results.shown(results.KEPT)[ROW].machine
    used = {
        title: replace(result(size="full"), title=title, machine=machine | {"cpu": cpu})
        for title, cpu in {"A": "slow CPU", "B": "fast CPU", "C": "fast CPU"}.items()
    }
    assert summary.machine(used).splitlines()[1:] == ['Only "A" ran on the slow CPU.']
    del used["A"]
    assert "Only" not in summary.machine(used)
