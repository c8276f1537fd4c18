"""Runs one case with both trees in turns, until the rounds decide it."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from math import inf
from pathlib import Path

from benchmarks.against.cases import Comparison
from benchmarks.against.verdict import NOW, THEN, Outcome, Verdict, judge
from benchmarks.measuring.callers import turns
from benchmarks.measuring.releases import ROOT
from benchmarks.measuring.rounds import Case

STEP = 10
"""Rounds between two verdicts. It is even, so that each tree goes first equally often."""
MEMORY_TOLERANCE = 0.2
Side = Callable[[], tuple[float, dict[str, float]]]
"""Measures a round. Returns the case's figure, and the peak memory of each role in MB."""


class NotMeasured(Exception):
    """A tree has failed in a case, or its figures cannot be compared."""


@contextmanager
def start_side(
    source: Path, name: str, seconds: float, variables: Mapping[str, str]
) -> Generator[Side]:
    """Start a case with the package in `source`, and with its data beside it.

    Raises NotMeasured if the process fails, also in the checks that follow its last round.
    """
    environment = {**os.environ, **variables, "PYTHONPATH": str(source), "PYTHONHASHSEED": "0"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    with tempfile.TemporaryDirectory(dir=source.parent) as folder:
        Path(folder).chmod(0o711)  # PostgreSQL may run as another user
        command, pipe = [sys.executable, "-m", "benchmarks.against.side"], subprocess.PIPE
        child = subprocess.Popen(
            [*command, name, folder], cwd=ROOT, env=environment, stdin=pipe, stdout=pipe, text=True
        )

        def failure() -> NotMeasured:
            return NotMeasured(f'the process of "{source.parent.name}" ended with {child.wait()}')

        def measure() -> tuple[float, dict[str, float]]:
            assert child.stdout is not None
            with suppress(BrokenPipeError):
                print(seconds, file=child.stdin, flush=True)
            if not (line := child.stdout.readline()):
                raise failure()
            return json.loads(line)

        try:
            yield measure
        finally:
            child.communicate()
        if child.returncode:
            raise failure()


def compare(
    comparison: Comparison, sides: Mapping[str, Side], tolerance: float, max_rounds: int
) -> list[Verdict]:
    """The verdicts on the case's figure, and on the memory of each role. Raises NotMeasured.

    All rounds count. Noise therefore lengthens the run, and does not move the limit.
    """
    speed, memory = Case(comparison.title, comparison.unit), dict[str, Case]()

    def verdicts() -> list[Verdict]:
        return [
            judge(speed, tolerance * comparison.leniency),
            *(judge(case, MEMORY_TOLERANCE) for case in memory.values()),
        ]

    for number, who in turns([NOW, THEN], max_rounds):
        figure, peaks = sides[who]()
        memory = memory or {role: Case(f"peak memory of the {role}", "MB") for role in peaks}
        is_complete = peaks and peaks.keys() == memory.keys()
        if not is_complete or not all(0 < value < inf for value in (figure, *peaks.values())):
            raise NotMeasured(f'"{who}" reported {figure} {speed.unit} and the memory {peaks}')
        if number < 0:
            continue
        for case, sample in [(speed, figure), *((memory[role], peaks[role]) for role in peaks)]:
            case.samples.setdefault(who, []).append(sample)
        if sum(map(len, speed.samples.values())) % (2 * STEP) == 0:
            outcomes = {verdict.outcome for verdict in verdicts()}
            if Outcome.WORSE in outcomes or outcomes == {Outcome.PASSED}:
                break
            print(f"  so far: {verdicts()[0].line}", file=sys.stderr, flush=True)
    return verdicts()
