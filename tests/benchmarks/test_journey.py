"""The journey counts only what its read models show, and its short form measures the costs."""

import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.measuring import journey_ledger
from benchmarks.measuring.journey_ledger import CONSUMER, PROJECTION, Ledger, mark
from benchmarks.measuring.releases import ROOT
from benchmarks.measuring.rounds import Case
from benchmarks.reporting import goals, report, results
from benchmarks.rows.worker import journey, journey_scale


@pytest.fixture
def ledger(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Ledger:
    monkeypatch.setenv(journey_ledger.FOLDER, str(tmp_path))
    (tmp_path / "read").mkdir()
    return Ledger()


def store_two_events(ledger: Ledger, consumed: list[int], projected: list[int]) -> None:
    """Record two events of one order, and do what workers would do with these versions."""
    for _ in range(2):
        ledger.record(order := ledger.begin("tenant"))
    for name, versions in {CONSUMER: consumed, PROJECTION: projected}.items():
        marks = b"".join(mark(order[1], version) for version in versions)
        Path(os.environ[journey_ledger.FOLDER], name).write_bytes(marks)
    with closing(sqlite3.connect(journey_ledger.read_model_of("tenant"))) as model, model:
        model.execute(journey_ledger.TABLE)
        model.execute("INSERT INTO orders VALUES (?, ?)", (order[1], len(projected)))


def test_a_repeated_delivery_is_not_an_error(ledger: Ledger) -> None:
    store_two_events(ledger, [0, 0, 1], [0, 1])
    assert not ledger.has_backlog()
    ledger.verify(0)


@pytest.mark.parametrize(
    ("consumed", "projected", "problem"),
    [([0, 0], [0, 1], "has missed"), ([0, 1], [0], "its row 1"), ([0, 1], [0, 1, 1], "its row 3")],
)
def test_a_missed_event_or_an_inexact_row_fails_the_run(
    ledger: Ledger, consumed: list[int], projected: list[int], problem: str
) -> None:
    store_two_events(ledger, consumed, projected)
    with pytest.raises(ValueError, match=problem):
        ledger.verify(0)


def test_stalled_workers_fail_the_run(ledger: Ledger, monkeypatch: pytest.MonkeyPatch) -> None:
    store_two_events(ledger, [0, 1], [0])
    assert (ledger.has_backlog(1), ledger.has_backlog(2)) == (True, False)
    monkeypatch.setattr(journey_ledger, "STALLED_S", -1)
    with pytest.raises(TimeoutError, match="stalled at 1 of 2"):
        ledger.has_backlog()


@pytest.mark.parametrize(("beside_ms", "is_met"), [(2.9, True), (3.1, False)])
def test_a_ratio_can_have_an_upper_limit(beside_ms: float, *, is_met: bool) -> None:
    case = Case(journey.QUIET, "ms", {journey.ALONE: [1.0], journey.BESIDE: [beside_ms]})
    result = results.Result("journey", "", "", "", 1, 0, {}, {}, [case])
    assert [verdict.met for verdict in goals.verdicts({"journey": result})] == [is_met]


@pytest.mark.parametrize(("released", "outcome"), [(24.0, "met"), (26.0, "missed")])
def test_a_run_prints_the_requirement_below_its_goal(released: float, outcome: str) -> None:
    samples = {
        journey_scale.ONE: [100.0],
        journey_scale.RELEASED: [released],
        journey.PEER: [200.0],
    }
    case = Case(journey_scale.LARGE, "events/s", samples)
    result = results.Result("journey_scale", "", "", "", 1, 0, {}, {}, [case])
    goal, required, *_ = report.table({result.row: result}).splitlines()
    assert goal.endswith("0.50x eventsourcing, PostgreSQL (at least 1): missed")
    assert required.endswith(f"x PyESDB 0.3.0 (at least 4): {outcome}")


@pytest.mark.slow
def test_the_tuning_benchmark_counts_at_least_two_calls_per_command(tmp_path: Path) -> None:
    arguments = ["3", "--seconds", "0.1", "--probes", "1", "--keep", tmp_path]
    command = [sys.executable, "-m", "benchmarks.journey_tuning", *arguments]
    line = subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout
    found = re.fullmatch(
        r"journey: \S+ events/s \| calls (\S+) .* worker \S+ \| delay .* ms\n", line
    )
    assert found, line
    assert float(found[1]) >= 2
