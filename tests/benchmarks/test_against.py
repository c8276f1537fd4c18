"""The gate passes an unchanged tree, and fails one that is slower, larger or not measured."""

import random
import re
from itertools import count, cycle
from math import inf, nan
from pathlib import Path

import pytest

from benchmarks.against import __main__ as against
from benchmarks.against.cases import COMPARISONS, DEFAULT
from benchmarks.against.gate import STEP, NotMeasured, Side, compare
from benchmarks.against.verdict import NOW, THEN, Outcome, Verdict
from benchmarks.measuring import releases
from benchmarks.measuring.sides import Missing
from tests.support.options import absent

PASSED, WORSE, UNDECIDED = Outcome.PASSED, Outcome.WORSE, Outcome.UNDECIDED
MEMORY = {"server": 800.0, "worker": 50.0}
Capture = pytest.CaptureFixture[str]

SLOWER = """
import time as _time

def _slow_append(*arguments, _append=Store.append, _owed_s=[0.0], **options):
    start = _time.perf_counter()
    result = _append(*arguments, **options)
    end = _time.perf_counter()
    _owed_s[0] += 0.3 * (end - start)
    if _owed_s[0] > 0.005:  # a sleep that lasts too long shortens the next one
        _time.sleep(_owed_s[0])
        _owed_s[0] -= _time.perf_counter() - end
    return result

Store.append = _slow_append
"""
TWICE_THE_MEMORY = """
import os as _os
from benchmarks.measuring.processes import peak_memory as _peak_memory

def _large_append(*arguments, _append=Store.append, _ballast=[], **options):
    if not _ballast:
        _ballast.append(b"x" * int(1e6 * _peak_memory(_os.getpid())))
    return _append(*arguments, **options)

Store.append = _large_append
"""


def steady() -> tuple[float, dict[str, float]]:
    return 100.0, MEMORY


def outcomes(now: Side, then: Side = steady, name: str = "single") -> list[Outcome]:
    verdicts = compare(COMPARISONS[name], {NOW: now, THEN: then}, 0.1, 400)
    return [verdict.outcome for verdict in verdicts]


@pytest.mark.parametrize(
    ("name", "now", "outcome"),
    [("single", 91, PASSED), ("single", 89, WORSE), ("single", 300, PASSED),
     ("follower", 109, PASSED), ("follower", 111, WORSE), ("follower", 30, PASSED)],
)  # fmt: skip
def test_the_goal_fails_if_a_rate_drops_or_a_latency_rises(
    name: str, now: float, outcome: Outcome
) -> None:
    assert outcomes(lambda: (now, MEMORY), name=name) == [outcome, PASSED, PASSED]


@pytest.mark.parametrize("name", COMPARISONS)
def test_every_case_has_limits_for_speed_and_for_the_memory_of_each_role(name: str) -> None:
    slower = 130 if COMPARISONS[name].unit == "us" else 100 / 1.3
    assert outcomes(steady, name=name) == [PASSED, PASSED, PASSED]
    assert outcomes(lambda: (slower, MEMORY), name=name) == [WORSE, PASSED, PASSED]
    assert outcomes(lambda: (100, MEMORY | {"worker": 100}), name=name) == [PASSED, PASSED, WORSE]


@pytest.mark.parametrize(("factor", "outcome"), [(1, PASSED), (1 / 1.3, WORSE)])
def test_noise_does_not_change_the_outcome(factor: float, outcome: Outcome) -> None:
    generator = random.Random(1)

    def noisy(rate: float) -> Side:
        return lambda: (rate * generator.lognormvariate(0, 0.2), MEMORY)

    assert {outcomes(noisy(factor), noisy(1))[0] for _ in range(30)} == {outcome}


def test_rounds_on_both_sides_of_the_limit_leave_a_case_undecided() -> None:
    rates = cycle([60.0, 140.0])
    assert outcomes(lambda: (next(rates), MEMORY))[0] == UNDECIDED


def test_a_clear_case_ends_early_and_ignores_its_warm_up() -> None:
    calls = count()
    assert outcomes(lambda: (100 if next(calls) else 1, MEMORY))[0] == PASSED
    assert next(calls) == 1 + STEP


@pytest.mark.parametrize(
    "answer", [(0, MEMORY), (nan, MEMORY), (inf, MEMORY), (100, {}), (100, {"server": 800})]
)
def test_a_missing_figure_is_not_judged(answer: tuple[float, dict[str, float]]) -> None:
    with pytest.raises(NotMeasured):
        outcomes(lambda: answer)


@pytest.mark.parametrize("outcome", Outcome)
def test_the_gate_exits_with_0_only_if_every_case_has_passed(
    outcome: Outcome, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_case(name: str, *_: object) -> list[Verdict]:
        assert name in COMPARISONS
        return [Verdict(outcome if name == DEFAULT[0] else PASSED, ""), Verdict(PASSED, "")]

    monkeypatch.setattr(against, "CURRENT", tmp_path)
    monkeypatch.setattr(against, "extract", lambda *_: None)
    monkeypatch.setattr(against, "_run_case", run_case)
    assert against.main(["HEAD"]) == (0 if outcome == PASSED else 1)


@pytest.mark.parametrize(
    "option",
    ["--tolerance=1", "--tolerance=nan", "--max-rounds=2", "--seconds=0", "--tenants=0",
     "--case=none", "--scratch=no-such-folder"],
)  # fmt: skip
def test_an_invalid_option_is_refused(option: str, capsys: Capture) -> None:
    with pytest.raises(SystemExit, match="2"):
        against.main(["HEAD", option])
    assert option.partition("=")[0] in capsys.readouterr().err.splitlines()[-1]


@pytest.fixture
def tree(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of HEAD that the gate takes for the working tree."""
    try:
        source = releases.extract("HEAD", tmp_path)
    except Missing as reason:
        absent("history", str(reason))
    monkeypatch.setattr(against, "CURRENT", source)
    return source


def run_with(tree: Path, code: str) -> int:
    """Add code to the package, and run the gate. A busy machine gets the rounds that it needs."""
    with (tree / "pyesdb/__init__.py").open("a") as module:
        module.write(f"\nfrom pyesdb import Store\n{code}\n" if code else "")
    return against.main(["HEAD", "--case=single", "--seconds=0.1", "--max-rounds=2000"])


@pytest.mark.slow
@pytest.mark.usefixtures("tree")
def test_an_unknown_commit_fails_the_gate() -> None:
    with pytest.raises(SystemExit, match="Cannot read commit 'no-such-commit'"):
        against.main(["no-such-commit"])


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("code", "exit_code", "line"),
    [
        pytest.param("", 0, "one caller .*: passed\n.*peak memory .*: passed", id="unchanged"),
        pytest.param(SLOWER, 1, "one caller .*: WORSE\n.*peak memory .*: passed", id="slower"),
        pytest.param(TWICE_THE_MEMORY, 1, "peak memory .*: WORSE", id="twice-the-memory"),
    ],
)
def test_the_working_tree_and_the_given_commit_are_both_measured(
    tree: Path, code: str, exit_code: int, line: str, capsys: Capture
) -> None:
    assert run_with(tree, code) == exit_code
    assert re.search(line, capsys.readouterr().out)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "code",
    ["Store.append = None", "import atexit, os; atexit.register(os._exit, 1)"],
    ids=["in-a-round", "after-the-rounds"],
)
def test_the_goal_is_missed_if_one_of_the_two_versions_failed(
    tree: Path, code: str, capsys: Capture
) -> None:
    assert run_with(tree, code) == 1
    assert '"now" ended with 1: NOT MEASURED' in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.usefixtures("tree")
def test_the_journey_has_a_rate_and_the_memory_of_each_role(capsys: Capture) -> None:
    options = ["--case=journey", "--tenants=3", "--seconds=0.05", "--tolerance=0.9"]
    assert against.main(["HEAD", *options]) == 0
    output = capsys.readouterr().out
    assert re.search("journey, .* events/s .*: passed", output)
    assert set(re.findall(r"peak memory of the (\w+)", output)) == {"callers", "server", "worker"}
