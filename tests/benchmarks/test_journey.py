"""The journey counts only what its read models show."""

import os
import sqlite3
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from benchmarks.measuring import journey_ledger, plan
from benchmarks.measuring.journey_ledger import CONSUMER, PROJECTION, Ledger, mark
from benchmarks.measuring.rounds import Case
from benchmarks.reporting import goals, results
from benchmarks.rows.worker import journey, journey_scale, journey_sides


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


def test_each_published_round_lasts_a_minute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    application = Mock(pids={})
    application.measure.return_value = journey_sides.Round(1, 1, {}, {journey_sides.SERVER: 1}, 1)
    start = Mock(return_value=nullcontext(application))
    for name in "ours", "peer":
        monkeypatch.setattr(journey_sides, name, start)
    monkeypatch.setattr(journey_scale, "_start", start)
    for name in "_record_costs", "_measure_idle", "quiet":
        monkeypatch.setattr(journey.Journey, name, Mock())
    monkeypatch.setattr("benchmarks.measuring.rounds.gc", Mock())
    with_variants = replace(plan.full(tmp_path), has_variants=True)
    for row in journey, journey_scale:
        assert not any(case.absent for case in row.run(with_variants))
    for method in application.rate, application.measure:
        assert {call.args[0] for call in method.call_args_list} == {60}


@pytest.mark.parametrize(("beside_ms", "is_met"), [(2.9, True), (3.1, False)])
def test_a_ratio_can_have_an_upper_limit(beside_ms: float, *, is_met: bool) -> None:
    case = Case(journey.QUIET, "ms", {journey.ALONE: [1.0], journey.BESIDE: [beside_ms]})
    result = results.Result("journey", "", "", "", 1, 0, {}, {}, [case])
    goal = goals.Goal("quiet", "", "journey", journey.QUIET, journey.BESIDE, journey.ALONE, 3.0)
    assert goals._judge(goal, result).is_met is is_met
