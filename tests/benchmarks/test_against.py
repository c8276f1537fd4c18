"""The comparison of the working tree with an earlier commit."""

import subprocess
import sys

import pytest

from benchmarks.against.bounds import NOW, THEN, verdict
from benchmarks.against.cases import COMPARISONS
from benchmarks.measuring.rounds import Case
from benchmarks.reporting.report import ROOT


@pytest.mark.parametrize(
    ("name", "now", "met"),
    [("single", 101, True), ("single", 99, False), ("replay", 91, True), ("replay", 89, False),
     ("p99", 99, True), ("p99", 101, False)],
)  # fmt: skip
def test_the_goal_fails_if_a_rate_drops_or_a_latency_rises(
    name: str, now: float, met: bool
) -> None:
    case = Case(name, "", {NOW: [now] * 3, THEN: [100] * 3})
    line, found = verdict(case, COMPARISONS[name].bounds)
    assert found is met
    assert line.endswith(": met" if met else ": MISSED")


@pytest.mark.parametrize(
    ("now", "required", "goal"),
    [(76, "MISSED", "MISSED"), (74, "met", "MISSED"), (49, "met", "met")],
)
def test_only_a_missed_requirement_fails_the_run(now: float, required: str, goal: str) -> None:
    case = Case("closed", "us", {NOW: [now] * 3, THEN: [100] * 3})
    line, met = verdict(case, COMPARISONS["closed"].bounds)
    assert line.endswith(f"required <= 0.75: {required}, goal <= 0.5: {goal}")
    assert met is (required == "met")


def test_the_goal_is_missed_if_one_of_the_two_versions_failed() -> None:
    case = Case("single", "", {NOW: [1.0] * 3}, {THEN: "failed: no such call"})
    line, met = verdict(case, COMPARISONS["single"].bounds)
    assert not met
    assert "no such call" in line


@pytest.mark.slow
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="needs a git clone")
def test_the_working_tree_and_the_given_commit_are_both_measured() -> None:
    command = [sys.executable, "-m", "benchmarks.against", "HEAD", "--case", "p99-tasks"]
    done = subprocess.run(
        [*command, "--rounds", "2", "--seconds", "0.02"],
        cwd=ROOT, capture_output=True, text=True, check=False, timeout=100,
    )  # fmt: skip
    assert " ratio " in done.stdout, done.stdout + done.stderr
