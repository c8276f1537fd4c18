"""Results as a run would leave them, with figures that are made up."""

from dataclasses import replace
from pathlib import Path

from benchmarks.measuring.rounds import Case
from benchmarks.reporting import files, results
from benchmarks.reporting.results import Result

ROW = "single_writer"


def result(rate: float = 1000.0, absent: dict[str, str] | None = None) -> Result:
    """A single writer, beside bare apsw at 1,000 appends a second."""
    case = Case("1 event", "appends/s", {"pyesdb": [rate], "apsw": [1000.0]}, absent or {})
    return replace(results.load(results.KEPT)[ROW], cases=[case])


def write_readme(root: Path) -> Path:
    """A README with the markers for its figures."""
    readme = root / files.README
    readme.write_text(f"Before\n{files.START}\nold\n{files.END}\nAfter\n", "utf-8")
    return readme
