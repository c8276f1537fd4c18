"""The options of a run, its figures, and their table."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Run:
    """What a run measures. A size of None means each row's own."""

    rows: Collection[str]
    sources: dict[str, Path]
    """The `src` of the release and of the tree."""
    tenants: int | None = None
    descriptors: int | None = None
    rounds: int = 2


@dataclass(frozen=True)
class Figure:
    """A line of the table. Without a required value, it only informs."""

    title: str
    release: float
    tree: float
    required: float | None = None
    goal: float | None = None
    is_ratio: bool = False
    """Whether the limits apply to `tree / release`, instead of to `tree`."""
    is_rate: bool = False
    """Whether more is better."""

    @property
    def value(self) -> float:
        """The number that the limits apply to."""
        return self.tree / self.release if self.is_ratio else self.tree

    def meets(self, limit: float) -> bool:
        """Whether the value is at least as good as a limit."""
        return self.value >= limit if self.is_rate else self.value <= limit

    @property
    def is_missed(self) -> bool:
        """Whether the value misses the required one."""
        return self.required is not None and not self.meets(self.required)


def _format_number(number: float | None) -> str:
    if number is None:
        return ""
    return f"{number:,.0f}" if number >= 100 else f"{number:.3g}"


def _judge(figure: Figure) -> str:
    if figure.required is None:
        return ""
    if figure.is_missed:
        return "MISSED"
    if figure.goal is not None and figure.meets(figure.goal):
        return "goal met"
    return "met"


def _format_line(title: str, cells: Sequence[str]) -> str:
    return (f"{title:<66}" + "".join(f"{cell:>9}" for cell in cells)).rstrip()


HEADING = _format_line("", ["release", "tree", "ratio", "required", "goal"])


def format_figure(figure: Figure) -> str:
    """Return the figure's line under `HEADING`."""
    ratio = figure.value if figure.is_ratio else None
    numbers = figure.release, figure.tree, ratio, figure.required, figure.goal
    return _format_line(figure.title, [*map(_format_number, numbers), _judge(figure)])
