"""The text of the report: the manual's page, and its excerpt in the README."""

import tomllib
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.measuring import volume_emulator
from benchmarks.reporting import results
from benchmarks.reporting.goals import GOALS, verdicts
from benchmarks.reporting.labels import number
from benchmarks.reporting.lines import COSTS, HEADLINES, PEERS, RATES, SETUPS, Line
from benchmarks.reporting.results import Result
from benchmarks.rows import ROWS

NOTES = Path(__file__).parents[1] / "notes.toml"
BUSY_CORES = 0.1
"""The page mentions other programs if they used more."""
_PAGE = """---
orphan: true
---

# Benchmarks

This page compares PyESDB with other event stores that a Python developer can install. It covers
three setups:

- **embedded**: the library opens a directory in the caller's process.
- **server**: one client calls `pyesdb serve` over loopback.
- **cluster**: three nodes on one machine. An append returns when two of them have synced it.

UmaDB and PostgreSQL always run as a single server on the same machine, and message-db runs in
PostgreSQL. `eventsourcing` on SQLite is embedded. Each event has 256 bytes of JSON, and every
append is on disk before it returns. Peers use threads where PyESDB uses asyncio tasks.

The contestants take turns, and each figure is the median of several repetitions. A dash means not
measured. The last column is PyESDB's figure divided by the best peer's, and the better of these two
figures is bold.

## Throughput

Higher is better. {rates}

Some rows have no ratio, because the peer does less work: UmaDB has no acknowledgements, so it only
subscribes, and it keeps one copy where a cluster keeps three.
{emulated}
## Latency and cost

Lower is better. {costs}

## Goals

{goals}

## Methods

Each entry begins with the name that `--row` takes, the date of the run, and PyESDB's version.

{methods}

## The machine

{machine}

{versions}

The rows come from separate runs, and the speed of the disk varied between them. Compare figures
within a row.

## Repeat the measurements

```sh
make bench
make bench BENCH="--quick --row server"
```

Run these commands in a clone. The first takes several hours, stores every sample in
`benchmarks/results`, and writes this page. The second only prints the figures of one benchmark.
`benchmarks/DESIGN.md` has the details of the method. To test your own disk, see
[Measure the speed](../howto/measuring.md).
"""
_EMULATED = f"""
**The cloud volume is emulated.** A library delays the syncs of both servers as a volume would
({volume_emulator.DESCRIPTION}), and does not delay reads. No real cloud volume was measured.
"""


def methods() -> dict[str, str]:
    """How each row is measured."""
    return tomllib.loads(NOTES.read_text("utf-8"))["method"]


def reasons() -> dict[str, str]:
    """Why a goal is missed, by the goal's key."""
    return tomllib.loads(NOTES.read_text("utf-8"))["missed"]


def gaps(result: Result) -> list[str]:
    """Why a result cannot be published: failed contestants, or figures that the report lacks."""
    needed = {(line.row, line.case, line.ours) for line in [*RATES, *COSTS]}
    needed |= {(g.row, g.case, who) for g in GOALS for who in (g.ours, g.theirs) if who}
    present = {
        (case.name, who) for case in result.cases for who in case.samples if case.samples[who]
    }
    return result.failures() or [
        f"{row}, {case}, {who}: no figure"
        for row, case, who in sorted(needed)
        if row == result.row and (case, who) not in present
    ]


def measured(lines: list[Line], stored: dict[str, Result]) -> list[Line]:
    """The lines whose rows have a result."""
    return [line for line in lines if line.row in stored]


@dataclass(frozen=True)
class _Compared:
    """The figures of a line. `rival` is the best peer, if the work is alike and both took part."""

    setup: str
    workload: str
    ours: float | None
    peers: dict[str, float]
    rival: str | None = None
    ratio: str = "-"
    has_lost: bool = False


def _compare(line: Line, stored: dict[str, Result]) -> _Compared:
    case = stored[line.row].case(line.case)
    rounds = {
        peer: case.samples[peer + variant]
        for peer in PEERS
        for variant in reversed(line.variants)
        if peer + variant in case.samples
    }
    peers, ours = {p: median(r) for p, r in rounds.items()}, results.figure(case, line.ours)
    setup = line.setup or SETUPS.get(line.row, "embedded")
    compared = _Compared(setup, f"{line.text} ({case.unit})", ours, peers)
    if ours is None or not peers or not line.is_alike:
        return compared
    choose = max if case.is_rate else min
    rival = choose(peers, key=lambda peer: peers[peer])
    ratio = results.ratio(case.samples[line.ours], rounds[rival])
    return replace(compared, rival=rival, ratio=f"{ratio:.2f}", has_lost=choose(ratio, 1) != ratio)


def _number(figure: float | None, *, is_best: bool = False) -> str:
    return f"**{number(figure)}**" if is_best else number(figure)


def _markdown(head: list[str], rows: list[list[str]]) -> str:
    rule = ["---", "---", *["---:"] * (len(head) - 2)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [head, rule, *rows])


def _table(lines: list[Line], stored: dict[str, Result]) -> str:
    compared = [_compare(line, stored) for line in measured(lines, stored)]
    rows = [
        [
            c.setup,
            c.workload,
            _number(c.ours, is_best=bool(c.rival) and not c.has_lost),
            *(_number(c.peers.get(peer), is_best=c.has_lost and peer == c.rival) for peer in PEERS),
            c.ratio,
        ]
        for c in compared
    ]
    losses = [c.has_lost for c in compared if c.rival]
    table = _markdown(["setup", "workload", "PyESDB", *PEERS.values(), "ratio"], rows)
    return f"A peer is better than PyESDB in {sum(losses)} of {len(losses)} comparisons.\n\n{table}"


def _distinct(used: dict[str, Result], key: str) -> str:
    return " and ".join(sorted({str(result.machine[key]) for result in used.values()}))


def _results_of(lines: list[Line], stored: dict[str, Result]) -> dict[str, Result]:
    return {line.row: stored[line.row] for line in measured(lines, stored)}


def machine(used: dict[str, Result]) -> str:
    """What these results were measured on."""
    distinct = partial(_distinct, used)
    syncs = sorted(float(str(result.machine["fdatasync_us"])) for result in used.values())
    text = (
        f"{distinct('cpu')} with {distinct('cores')} cores, {distinct('system')}, "
        f"Python {distinct('python')}. One `fdatasync` took {syncs[0]:.0f} to {syncs[-1]:.0f} us. "
        "Clients, servers and nodes all share these cores and one disk."
    )
    return "\n".join([text, *_exceptions(used, "cpu"), *_exceptions(used, "system")])


def _exceptions(used: dict[str, Result], key: str) -> list[str]:
    """Name the rows whose machine differs from the usual one in this key."""
    rows: dict[object, list[str]] = {}
    for result in used.values():
        rows.setdefault(result.machine[key], []).append(f"`{result.row}`")
    most_used_first = sorted(rows.items(), key=lambda item: -len(item[1]))
    return [
        f"Only these ran on {value}: {', '.join(names)}." for value, names in most_used_first[1:]
    ]


def _goals(stored: dict[str, Result]) -> str:
    judged, why = verdicts(stored), reasons()
    lines = [
        f"PyESDB meets {sum(verdict.is_met for verdict in judged)} of its {len(judged)} goals.",
        "",
        "| figure | goal | measured | outcome |",
        "| --- | --- | ---: | --- |",
    ]
    for verdict in judged:
        goal = verdict.goal
        limit = f"{'at least' if verdict.is_rate else 'at most'} {goal.limit:,g}"
        value = f"{verdict.value:.2f}" if goal.theirs else number(verdict.value)
        outcome = "Met." if verdict.is_met else f"Missed. {why.get(goal.key, 'Not profiled.')}"
        lines.append(f"| {goal.text} | {limit} | {value} | {outcome} |")
    return "\n".join(lines)


def _method(result: Result) -> str:
    """How a row was measured, and when."""
    sentences = [
        f"- `{result.row}` ({result.taken[:10]}, {result.versions['pyesdb']}).",
        methods()[result.row],
    ]
    others = result.machine["others_cores"]
    if not isinstance(others, float):
        sentences.append("The load of other programs is unknown.")
    elif others > BUSY_CORES:
        sentences.append(f"Other programs kept {others:g} cores busy.")
    return " ".join(sentences)


def _versions(stored: dict[str, Result]) -> str:
    installed = {
        f"{name} {version}"
        for result in stored.values()
        for name, version in result.versions.items()
        if name != "pyesdb" and version != "not installed"
    }
    return f"Versions: {', '.join(sorted(installed))}."


def page(stored: dict[str, Result]) -> str:
    """Return the page. The same results always give the same text."""
    return _PAGE.format(
        rates=_table(RATES, stored),
        emulated=_EMULATED if "volume" in stored else "",
        costs=_table(COSTS, stored),
        goals=_goals(stored),
        methods="\n".join(_method(stored[row]) for row in ROWS if row in stored),
        machine=machine(stored),
        versions=_versions(stored),
    )


def headlines(stored: dict[str, Result]) -> str:
    """The README's table, with a paragraph about its method."""
    compared = [_compare(line, stored) for line in measured(HEADLINES, stored)]
    rows = [
        [c.setup, c.workload, _number(c.ours), rival, c.ratio]
        for c in compared
        for rival in [f"{PEERS[c.rival]}: {_number(c.peers[c.rival])}" if c.rival else "-"]
    ]
    used = _results_of(HEADLINES, stored)
    cores = f"{_distinct(used, 'cores')} cores ({_distinct(used, 'cpu')})"
    notes = [f"Clients and servers shared {cores}, and each append was synced to disk."]
    if len({result.machine["cpu"] for result in used.values()}) > 1:
        notes.append("Rows come from different machines, so compare only their ratios.")
    if "volume" in used:
        notes.append(f"The cloud volume is emulated: {volume_emulator.DESCRIPTION}.")
    notes.append(
        "Each figure is the median of several repetitions, and the ratio is PyESDB's figure "
        "divided by the peer's. "
        "The [benchmarks](docs/reference/benchmarks.md) have the method and more cases."
    )
    table = _markdown(["setup", "workload", "PyESDB", "best peer", "ratio"], rows)
    return f"{table}\n\n{' '.join(notes)}"
