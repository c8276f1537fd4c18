"""Results as files: one JSON per row with machine, versions and raw samples."""

import json
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from statistics import median

from benchmarks.measuring.rounds import Case
from benchmarks.rows import ROWS

KEPT = Path(__file__).parents[1] / "results"
"""The results that the report shows."""
NOT_OFFERED, NOT_COMPARABLE = "not offered", "not comparable"
"""A reason for an absence begins with one of these if the row leaves the contestant out."""


@dataclass
class Result:
    """One row of one run."""

    row: str
    title: str
    size: str
    taken: str
    rounds: int
    events: int
    machine: dict[str, object]
    versions: dict[str, str]
    cases: list[Case]

    def case(self, name: str) -> Case:
        """The case of this name; KeyError if there is none."""
        for case in self.cases:
            if case.name == name:
                return case
        raise KeyError(f"{self.row} has no case {name!r}")

    @property
    def version(self) -> str:
        """The version of PyESDB."""
        return self.versions["pyesdb"]

    @property
    def machine_name(self) -> str:
        """The facts that must be equal for results to count as from one machine."""
        about = self.machine
        return (
            f"{about['cpu']} with {about['cores']} cores, {about['system']}, "
            f"Python {about['python']}"
        )

    def failures(self) -> list[str]:
        """The contestants that should have a figure and have none, each with the reason."""
        return [
            f"{self.row}, {case.name}, {who}: {reason}"
            for case in self.cases
            for who, reason in case.absent.items()
            if not reason.startswith((NOT_OFFERED, NOT_COMPARABLE))
        ]


def now() -> str:
    """UTC, to the minute."""
    return datetime.now(UTC).strftime("%Y-%m-%d %H:%M")


def _short(sample: float) -> float:
    """A whole number, or, where that would say little, three figures."""
    return round(sample) if abs(sample) >= 100 else float(f"{sample:.3g}")


def save(result: Result, folder: Path) -> None:
    """Write one row; samples are rounded to what they can tell."""
    folder.mkdir(parents=True, exist_ok=True)
    plain = asdict(result)
    for case in plain["cases"]:
        case["samples"] = {who: list(map(_short, all_)) for who, all_ in case["samples"].items()}
    text = json.dumps(plain, indent=1, sort_keys=True)
    (folder / f"{result.row}.json").write_text(f"{text}\n")


def load(folder: Path) -> dict[str, Result]:
    """Every row that has a file in `folder`."""
    found: dict[str, Result] = {}
    for row in ROWS:
        path = folder / f"{row}.json"
        if path.exists():
            plain = json.loads(path.read_text())
            plain["cases"] = [Case(**case) for case in plain["cases"]]
            found[row] = Result(**plain)
    return found


def figure(case: Case, who: str) -> float | None:
    """The median of a contestant, None if it did not take part."""
    samples = case.samples.get(who)
    return median(samples) if samples else None


def ratio(ours: list[float], theirs: list[float]) -> float:
    """The quotient of the two medians, so that a reader can check it from the figures."""
    return median(ours) / median(theirs)


def find_outdated(stored: dict[str, Result], version: str) -> list[str]:
    """Describe each result that is of another version, or of another machine than the newest."""
    newest = max(stored.values(), key=lambda result: result.taken)
    outdated: list[str] = []
    for row, result in stored.items():
        if result.version != version:
            outdated.append(f"{row}: measured with {result.version}, not with {version}")
        elif result.machine_name != newest.machine_name:
            outdated.append(f"{row}: measured on another machine than {newest.row}")
    return outdated
