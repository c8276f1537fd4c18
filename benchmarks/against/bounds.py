"""What a case requires of the working tree beside the other side, and whether it is met."""

from dataclasses import dataclass
from statistics import median, quantiles

from benchmarks.measuring.rounds import Case

NOW, THEN = "now", "then"


@dataclass(frozen=True)
class Bounds:
    """Factors of the other side's figure, as lower limits or `at_most`."""

    required: float | None = None
    goal: float | None = None
    at_most: bool = False


def verdict(case: Case, bounds: Bounds) -> tuple[str, bool]:
    """The line that reports a case, and whether it meets what is required."""
    if case.absent:
        return f"{case.name:<42} not measured: {case.absent}", False
    now, then = case.samples[NOW], case.samples[THEN]
    low, ratio, high = quantiles([a / b for a, b in zip(now, then, strict=True)], n=4)
    line = (
        f"{case.name:<42} {median(then):>9,.0f} -> {median(now):>9,.0f} {case.unit:<9} "
        f"ratio {ratio:.2f} (quartiles {low:.2f}, {high:.2f})"
    )
    outcomes: dict[str, bool] = {}
    for kind, factor in (("required", bounds.required), ("goal", bounds.goal)):
        if factor is not None:
            outcomes[kind] = is_met = ratio <= factor if bounds.at_most else ratio >= factor
            line += f", {kind} {'<=' if bounds.at_most else '>='} {factor:g}: "
            line += "met" if is_met else "MISSED"
    return line, outcomes.get("required", True)
