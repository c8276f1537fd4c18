"""The text of the report: the manual's page, and its excerpt in the README."""

import tomllib
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

from benchmarks.measuring import volume_emulator
from benchmarks.reporting import results
from benchmarks.reporting.goals import GOALS, Goal, verdicts
from benchmarks.reporting.labels import number
from benchmarks.reporting.lines import (
    COSTS,
    HEADLINES,
    LINES,
    OPERATIONS,
    PEERS,
    RATES,
    SETUPS,
    Line,
)
from benchmarks.reporting.results import Result
from benchmarks.rows import PUBLISHED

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

The contestants take turns, and a figure is the median of several repetitions, unless its method
says otherwise. A dash means not measured. The last column is PyESDB's figure divided by the best
peer's, and the better of these two figures is bold.

{provenance}

## Throughput

Higher is better. {rates}

Some rows have no ratio, because the peer does less work: UmaDB has no acknowledgements, so it only
subscribes, and it keeps one copy where a cluster keeps three.
{emulated}
## Latency and cost

Lower is better. {costs}

## Operations on a whole store

Higher is better. Their time [grows with the store](limits.md#costs-in-a-large-store).

{operations}

## Goals

{goals}

## Methods

`make bench BENCH="--row NAME"` runs one of these benchmarks.

{methods}

The peers and libraries: {versions}.

## Repeat the measurements

```sh
make bench
```

In a clone, this takes up to 90 minutes, stores every sample in `benchmarks/results`, and writes
this page. `benchmarks/DESIGN.md` has the details of the method, and more benchmarks.
To test your own disk, run [`pyesdb bench`](../operating.md#measure-the-speed).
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
    needed = {(line.row, line.case, line.ours) for line in LINES}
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
        peer: case.samples[peer + ending]
        for peer in PEERS
        for ending in line.endings
        if peer + ending in case.samples
    }
    peers, ours = {p: median(r) for p, r in rounds.items()}, results.figure(case, line.ours)
    setup = SETUPS.get(line.row, "embedded")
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


def _operations(stored: dict[str, Result]) -> str:
    rows = ["| operation | PyESDB |", "| --- | ---: |"]
    for line in measured(OPERATIONS, stored):
        compared = _compare(line, stored)
        rows.append(f"| {compared.workload} | {number(compared.ours)} |")
    return "\n".join(rows)


def _state(sentence: str, used: dict[str, Result], fact: Callable[[Result], str]) -> list[str]:
    """Fill in the most frequent value of a fact, and name the benchmarks with another value."""
    rows: dict[str, list[str]] = {}
    for result in used.values():
        rows.setdefault(fact(result), []).append(f"`{result.row}`")
    usual, *others = sorted(rows, key=lambda value: -len(rows[value]))
    exceptions = [f"For {', '.join(rows[value])}, it was {value}." for value in others]
    return [sentence.format(usual), *exceptions]


def _state_version(used: dict[str, Result]) -> list[str]:
    return _state("The measured version of PyESDB was {}.", used, lambda result: result.version)


def provenance(used: dict[str, Result]) -> str:
    """The version and the machine of these results."""
    syncs = [float(str(result.machine["fdatasync_us"])) for result in used.values()]
    sentences = [
        *_state_version(used),
        *_state("The machine was {}.", used, lambda result: result.machine_name),
        "Clients, servers and nodes shared its cores and one disk.",
        f"An `fdatasync` took {min(syncs):.0f} to {max(syncs):.0f} us.",
        "That time varied between the benchmarks, so compare figures within a row.",
    ]
    return "\n".join(sentences)


def _is_in_a_table(goal: Goal) -> bool:
    """Whether a line has the goal's figure, or its ratio to a peer."""
    if goal.theirs and not goal.theirs.startswith(tuple(PEERS)):
        return False
    figure = goal.row, goal.case, goal.ours
    return any((line.row, line.case, line.ours) == figure for line in LINES)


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
        if _is_in_a_table(goal):
            value = "see above"
        outcome = "Met." if verdict.is_met else f"Missed. {why.get(goal.key, 'Not profiled.')}"
        lines.append(f"| {goal.text} | {limit} | {value} | {outcome} |")
    return "\n".join(lines)


def _method(result: Result) -> str:
    """How a row was measured."""
    sentences = [f"- `{result.row}`.", methods()[result.row]]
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
    return ", ".join(sorted(installed))


def page(stored: dict[str, Result]) -> str:
    """Return the page. The same results always give the same text."""
    return _PAGE.format(
        rates=_table(RATES, stored),
        emulated=_EMULATED if "volume" in stored else "",
        costs=_table(COSTS, stored),
        operations=_operations(stored),
        goals=_goals(stored),
        methods="\n".join(_method(stored[row]) for row in PUBLISHED if row in stored),
        provenance=provenance(stored),
        versions=_versions(stored),
    )


def _name_processor(result: Result) -> str:
    return f"{result.machine['cpu']} with {result.machine['cores']} cores"


def headlines(stored: dict[str, Result]) -> str:
    """The README's table, with a paragraph about its method."""
    compared = [_compare(line, stored) for line in measured(HEADLINES, stored)]
    rows = [
        [c.setup, c.workload, _number(c.ours), rival, c.ratio]
        for c in compared
        for rival in [f"{PEERS[c.rival]}: {_number(c.peers[c.rival])}" if c.rival else "-"]
    ]
    used = {line.row: stored[line.row] for line in measured(HEADLINES, stored)}
    notes = [
        *_state_version(used),
        *_state("The machine was {}.", used, _name_processor),
        "Clients and servers shared it, and each append was synced to disk.",
    ]
    if "volume" in used:
        notes.append(f"The cloud volume is emulated: {volume_emulator.DESCRIPTION}.")
    notes.append(
        "Each figure is the median of several repetitions, and the ratio is PyESDB's figure "
        "divided by the peer's. "
        "The [benchmarks](docs/reference/benchmarks.md) have the method and more cases."
    )
    table = _markdown(["setup", "workload", "PyESDB", "best peer", "ratio"], rows)
    return f"{table}\n\n{' '.join(notes)}"
