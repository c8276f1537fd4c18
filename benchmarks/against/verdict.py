"""Decides from the rounds of both trees whether a figure has become worse."""

from dataclasses import dataclass
from enum import StrEnum
from math import exp, log, sqrt
from statistics import fmean, median, stdev

from benchmarks.measuring.rounds import Case

NOW, THEN = "now", "then"
_STANDARD_ERRORS = 3
"""Half the width of the interval. It is wide, because the gate checks it after every few rounds."""


class Outcome(StrEnum):
    """Only `PASSED` lets the gate exit with 0."""

    PASSED = "passed"
    WORSE = "WORSE"
    UNDECIDED = "UNDECIDED"
    NOT_MEASURED = "NOT MEASURED"


@dataclass(frozen=True)
class Verdict:
    """The outcome for one figure, and the line that reports it."""

    outcome: Outcome
    line: str


def judge(case: Case, tolerance: float) -> Verdict:
    """Compare the interval of the rounds' mean ratio with the limit.

    A rate may fall by the share `tolerance`, and any other figure may rise by it.
    """
    now, then = case.samples[NOW], case.samples[THEN]
    logarithms = [log(a / b) for a, b in zip(now, then, strict=True)]
    ratio = exp(fmean(logarithms))
    errors = _STANDARD_ERRORS + 10 / (len(logarithms) - 1)  # approximates Student's t
    spread = exp(errors * stdev(logarithms) / sqrt(len(logarithms)))
    low, high = ratio / spread, ratio * spread
    if case.is_rate:
        limit = f"at least {1 - tolerance:g}"
        has_passed, is_worse = low >= 1 - tolerance, high < 1 - tolerance
    else:
        limit = f"at most {1 + tolerance:g}"
        has_passed, is_worse = high <= 1 + tolerance, low > 1 + tolerance
    outcome = Outcome.PASSED if has_passed else Outcome.WORSE if is_worse else Outcome.UNDECIDED
    return Verdict(
        outcome,
        f"{case.name:<42} {median(then):>9,.0f} -> {median(now):>9,.0f} {case.unit:<10} "
        f"ratio {ratio:.2f} ({low:.2f} to {high:.2f} in {len(now)} rounds), {limit}: {outcome}",
    )
