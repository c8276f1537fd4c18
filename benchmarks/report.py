"""Results for people: the table at the end of a run, RESULTS.md and its charts."""

import tomllib
from dataclasses import dataclass
from pathlib import Path

from benchmarks import chart, results, summary
from benchmarks.goals import Verdict, verdicts
from benchmarks.results import Result
from benchmarks.rounds import Case

NOTES = Path(__file__).with_name("notes.toml")
ROOT = Path(__file__).parent.parent
SUMMARY = Path("docs", "reference", "benchmarks.md")
RESULTS = Path("benchmarks", "RESULTS.md")
CHARTS = Path("benchmarks", "charts")

LABELS = {
    "pyesdb": "PyESDB",
    "apsw": "bare apsw (limit)",
    "umadb": "UmaDB",
    "eventsourcing": "eventsourcing, SQLite",
    "eventsourcing pg": "eventsourcing, PostgreSQL",
    "message-db": "message-db",
    "fdatasync": "fdatasync of 4 KiB (limit)",
    "jetstream": "bare JetStream (limit), tasks",
    "pyesdb threads": "PyESDB, threads",
    "pyesdb tasks": "PyESDB, asyncio tasks",
    "umadb threads": "UmaDB, threads",
    "eventsourcing pg threads": "eventsourcing, PostgreSQL, threads",
    "message-db threads": "message-db, threads",
    "pyesdb native": "PyESDB, Python client",
    "pyesdb http": "PyESDB, HTTP",
    "pyesdb kurrent": "PyESDB, KurrentDB's client",
    "pyesdb one": "PyESDB, one store",
    "pyesdb 10k": "PyESDB, 10k events",
    "pyesdb tagged": "PyESDB, 3 tags",
    "pyesdb threads tagged": "PyESDB, threads, 3 tags",
    "pyesdb tasks tagged": "PyESDB, asyncio tasks, 3 tags",
    "pyesdb busy": "PyESDB, beside a busy thread",
    "apsw busy": "bare apsw (limit), beside a busy thread",
    "umadb busy": "UmaDB, beside a busy thread",
    "pyesdb threads busy": "PyESDB, threads, beside a busy one",
    "umadb threads busy": "UmaDB, threads, beside a busy one",
    "pyesdb tasks busy": "PyESDB, tasks of a saturated loop",
    "python": "Python alone",
    "sqlite3": "sqlite3 of Python",
    "umadb tagged": "UmaDB, 3 tags",
    "umadb threads tagged": "UmaDB, threads, 3 tags",
    "umadb 10k": "UmaDB, 10k events",
    "eventsourcing pg 10k": "eventsourcing, PostgreSQL, 10k events",
    "pyesdb threads 10k": "PyESDB, threads, 10k events",
    "pyesdb tasks 10k": "PyESDB, asyncio tasks, 10k events",
    "umadb threads 10k": "UmaDB, threads, 10k events",
    "pyesdb 100k": "PyESDB, 100k events",
    "pyesdb 1M": "PyESDB, 1M events",
    "pyesdb 10M": "PyESDB, 10M events",
    "pyesdb append": "PyESDB, the append alone",
    "pyesdb stream": "PyESDB, 1M events in one stream",
    "pyesdb 50 stores": "PyESDB, 50 stores",
    "pyesdb 300 stores": "PyESDB, 300 stores",
    "pyesdb 400 stores": "PyESDB, 400 stores",
    "pyesdb 2k stores": "PyESDB, 2,000 stores",
    "pyesdb 1k stores": "PyESDB, 1,000 stores",
    "pyesdb 50 own": "PyESDB, 50 stores with own Raft groups",
    "pyesdb 50 shared": "PyESDB, 50 stores in a shared stream",
    "pyesdb 10k stores": "PyESDB, 10,000 stores by Zipf's law",
    "pyesdb postgres": "PyESDB, one read model in PostgreSQL",
    "pyesdb 0.2.0": "PyESDB 0.2.0",
    "pyesdb handle": "PyESDB, handle",
    "pyesdb batch": "PyESDB, batch=500",
    "pyesdb parallel": "PyESDB, parallel=8",
    "pyesdb on_batch": "PyESDB, on_batch with COPY",
    "pyesdb two workers": "PyESDB, two workers",
    "pyesdb alone": "PyESDB, no busy tenant",
    "pyesdb beside": "PyESDB, beside a busy HTTP tenant",
    "pyesdb backup": "PyESDB, continuous backup",
    "pyesdb small": "PyESDB, small store",
    "pyesdb large": "PyESDB, five times larger store",
    "pyesdb 512 MB": "PyESDB, 2,000 stores, budget of 512 MB",
    "pyesdb 1024 files": "PyESDB, 2,000 stores, 1,024 descriptors",
}
_HEAD = """# Benchmark results

All goals and all measured cases. `python -m benchmarks --docs` generates this page and its charts
from the files in `results/`. The manual has a [summary](../docs/reference/benchmarks.md), and
[DESIGN.md](DESIGN.md) describes the method.

{kinds}

All contestants run on one machine, in at least {rounds} alternating rounds, and an append returns
only after its events are on disk. Events are 256 bytes of JSON with UUID ids. Every caller is
written in Python and creates the ids and the JSON itself. A figure is the median of the rounds, and
a ratio is the median of the ratios of the single rounds. For times, sizes and memory, lower is
better. Ratios depend less on the machine than absolute figures do. Both are approximate if other
programs used more than a tenth of the cores.

In the charts a bar is a median, and a whisker spans the lowest and the highest round. Each case has
its own scale. Blue is PyESDB, and grey is the limit of the machine.
"""


@dataclass(frozen=True)
class Note:
    """Why a goal is not met, as found by profiling. `since`: when the run of which it tells was."""

    since: str
    text: str

    def beside(self, taken: str) -> str:
        """The note as it is shown with the result of a run of that time."""
        return f"{self.text} (written for an earlier run)" if taken > self.since else self.text


def notes() -> dict[str, Note]:
    """The notes by the keys of their goals."""
    groups: dict[str, dict[str, str]] = tomllib.loads(NOTES.read_text("utf-8"))["short"]
    return {
        key: Note(since, text) for since in sorted(groups) for key, text in groups[since].items()
    }


def _number(value: float | None) -> str:
    return "-" if value is None else chart.number(value)


def goal_text(verdict: Verdict) -> str:
    """What was asked for."""
    goal, sign = verdict.goal, "<=" if verdict.goal.at_most else ">="
    if goal.theirs is None:
        beside = f" (ratio: to {LABELS[goal.beside]})" if goal.beside else ""
        return f"{sign} {goal.factor:,g}{beside}"
    other = LABELS[goal.theirs] + (f" at {goal.their_case}" if goal.their_case else "")
    return f"{sign} {goal.factor:g}x {other}"


def outcome_text(verdict: Verdict, why: dict[str, Note], taken: str) -> str:
    """Met, short with its reason, or not measured with its reason."""
    if verdict.met is None:
        return f"not measured ({verdict.absent})"
    if verdict.met:
        return "met"
    note = why.get(verdict.goal.key)
    return f"short: {note.beside(taken) if note else 'no reason has been written down yet'}"


def _rows(found: dict[str, Result]) -> list[tuple[str, ...]]:
    why = notes()
    return [
        (
            summary.setup_of(v.goal.row),
            f"{LABELS[v.goal.ours]}, {v.goal.case}",
            f"{_number(v.figure)} {v.unit}",
            "-" if v.ratio is None else f"{v.ratio:.2f}",
            goal_text(v),
            outcome_text(v, why, found[v.goal.row].taken),
        )
        for v in verdicts(found)
    ]


def table(found: dict[str, Result]) -> str:
    """The last word of a run: per goal its figure, ratio, goal, and met or short."""
    rows = [("setup", "case", "figure", "ratio", "goal", "outcome"), *_rows(found)]
    widths = [max(len(row[column]) for row in rows) for column in range(5)]
    lines: list[str] = []
    for row in rows:
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=False)]
        lines.append("  ".join([*cells, row[5]]).rstrip())
    return "\n".join(lines)


def case_lines(case: Case) -> list[str]:
    """One case as it was measured: medians, spread, and who did not take part."""
    lines = [f"{case.name} ({case.unit})"]
    for who, samples in sorted(case.samples.items(), key=lambda item: -max(item[1])):
        middle, low, high = results.figure(case, who), min(samples), max(samples)
        lines.append(
            f"  {LABELS[who]:36} {_number(middle):>12}  ({_number(low)} to {_number(high)})"
        )
    lines += [f"  {LABELS[who]:36} {why}" for who, why in sorted(case.absent.items())]
    return lines


def _case_table(result: Result) -> list[str]:
    lines = ["", "| case | contestant | median | lowest to highest |", "|---|---|---:|---:|"]
    for case in result.cases:
        for who in sorted(case.samples):
            samples = case.samples[who]
            middle = _number(results.figure(case, who))
            spread = f"{_number(min(samples))} to {_number(max(samples))}"
            lines.append(f"| {case.name} | {LABELS[who]} | {middle} {case.unit} | {spread} |")
        lines += [
            f"| {case.name} | {LABELS[who]} | {why} | |" for who, why in sorted(case.absent.items())
        ]
    return lines


def _others(cores: object) -> str:
    if not isinstance(cores, float):
        return "What other programs did meanwhile is not known."
    return f"Other programs kept {cores:g} cores busy meanwhile."


def _where(result: Result) -> str:
    machine, versions = result.machine, result.versions
    software = ", ".join(f"{name} {versions[name]}" for name in sorted(versions))
    return (
        f"Measured {result.taken} UTC in a {result.size} run ({result.rounds} rounds, "
        f"stores of {result.events:,} events unless stated otherwise) on {machine['cpu']}, "
        f"{machine['cores']} cores, {machine['system']}, Python {machine['python']}, "
        f"fdatasync {machine['fdatasync_us']} us; "
        f"{software}. {_others(machine['others_cores'])}"
    )


def _kinds(found: dict[str, Result]) -> str:
    """Which rows are of a full run, and which of a quick one only."""
    quick = [result.title for result in found.values() if result.size == results.QUICK]
    if not quick:
        return "All results come from full runs." if found else "There are no results."
    least = "shorter, with smaller stores"
    if len(quick) == len(found):
        return f"All results come from quick runs ({least})."
    return f"Only quick runs ({least}) exist for: {'; '.join(quick)}."


def page(found: dict[str, Result]) -> str:
    """The text of RESULTS.md; the same for the same results and notes."""
    if not found:
        return f"{_HEAD.format(rounds=5, kinds=_kinds(found))}\nNothing has been measured yet.\n"
    fewest = min(result.rounds for result in found.values())
    lines = [_HEAD.format(rounds=fewest, kinds=_kinds(found)), "## Goals", ""]
    lines += ["| setup | case | figure | ratio | goal | outcome |", "|---|---|---:|---:|---|---|"]
    lines += [f"| {' | '.join(row)} |" for row in _rows(found)]
    for row in results.ROWS:
        if row in found:
            lines += [
                "",
                f"## {found[row].title}",
                "",
                f"Setup: {summary.setup_of(row)}. Command: `python -m benchmarks --row {row}`.",
                "",
                f"![{found[row].title}: medians as bars]({CHARTS.name}/{row}.svg)",
                *_case_table(found[row]),
                "",
                _where(found[row]),
            ]
    return "\n".join(lines) + "\n"


def generated(found: dict[str, Result]) -> dict[Path, str]:
    """Every file that is generated from results: both pages, and a chart for each row."""
    charts = {ROOT / CHARTS / f"{row}.svg": chart.svg(found[row], LABELS) for row in found}
    return {ROOT / SUMMARY: summary.page(found), ROOT / RESULTS: page(found), **charts}


def stale(found: dict[str, Result]) -> list[Path]:
    """Generated files that do not match the results, or belong to no row."""
    wanted = generated(found)
    left = set((ROOT / CHARTS).glob("*")) - wanted.keys()
    wrong = [path for path, text in wanted.items() if not _holds(path, text)]
    return sorted([*wrong, *left])


def _holds(path: Path, text: str) -> bool:
    return path.exists() and path.read_text("utf-8") == text


def write(found: dict[str, Result]) -> None:
    """Write them, and delete pictures of rows that are no more."""
    for path in stale(found):
        path.unlink(missing_ok=True)
    for path, text in generated(found).items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")
