"""The main figures beside the peers' figures: the manual's page, and the README's table."""

from dataclasses import dataclass, replace
from functools import partial
from statistics import median

from benchmarks.measuring import volume_emulator
from benchmarks.measuring.plan import QUICK
from benchmarks.reporting import chart, results
from benchmarks.reporting.results import Result
from benchmarks.rows.cluster import failover, sleeping_stores, tenants_cluster
from benchmarks.rows.embedded import (
    busy_callers,
    concurrent_writers,
    conditions,
    disk_usage,
    following,
    growth,
    reads,
)
from benchmarks.rows.operations import continuous_backup, recovery
from benchmarks.rows.tenants import tenants, volume
from benchmarks.rows.worker import journey, journey_scale

PEERS = {
    "umadb": "UmaDB",
    "eventsourcing": "eventsourcing, SQLite",
    "eventsourcing pg": "eventsourcing, PostgreSQL",
    "message-db": "message-db",
}
SETUPS = {
    "server": "server",
    "http_api": "server",
    "kurrent": "server",
    "console": "server",
    "tenants": "embedded and server",
    "volume": "server",
    "journey": "server",
    "journey_scale": "server",
    "slow_effects": "embedded and server",
    "continuous_backup": "embedded and server",
    "cluster": "cluster",
    "failover": "cluster",
    "tenants_cluster": "cluster",
    "sleeping_stores": "cluster",
}
"""The setup of a row. All other rows measure the embedded library."""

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
measured. The last column is the ratio of PyESDB to the best peer, and the winner by that ratio is
bold. A ratio is the median of the repetitions' own ratios, so it can differ from the figures'
quotient.

## Throughput

Higher is better. {rates}

Some rows have no ratio, because the peer does less work: UmaDB has no acknowledgements, so it only
subscribes, and it keeps one copy where a cluster keeps three.
{emulated}
## Latency and cost

Lower is better. {costs}

## The machine

{machine}

The rows come from separate runs, and the speed of the disk varied between them. Compare figures
within a row.

## Repeat the measurements

```sh
make bench
make bench BENCH="--quick --row server"
```

Run these commands in a clone. `benchmarks/RESULTS.md` has more cases, with their charts,
goals and versions, and `benchmarks/DESIGN.md` describes the method. `python -m benchmarks --docs`
generates this page from the stored results. To test your own disk, see [](../howto/measuring.md).
"""
_EMULATED = f"""
**The cloud volume is emulated.** A library delays the syncs of both servers as a volume would
({volume_emulator.DESCRIPTION}), and does not delay reads. No real cloud volume was measured.
"""


@dataclass(frozen=True)
class Line:
    """One line of a table. `variants` are the endings that a peer's name may have in this case."""

    text: str
    row: str
    case: str
    ours: str = "pyesdb"
    variants: tuple[str, ...] = ("",)
    setup: str = ""
    """Replaces the setup of a row that measures several."""
    is_alike: bool = True
    """False if the peers do less work. The line then has their figures, but no ratio."""
    stand_in: "Line | None" = None
    """Another line for the workload. It is shown while no run has included this line's `ours`."""


def _many(text: str, row: str, case: str = "64 writers") -> list[Line]:
    return [
        Line(f"{text}64 asyncio tasks", row, case, "pyesdb tasks", (" threads", "")),
        Line(f"{text}64 threads", row, case, "pyesdb threads", (" threads", "")),
    ]


def _spread(row: str) -> Line:
    case = concurrent_writers.SPREAD
    return Line("64 asyncio tasks over 50 stores", row, case, "pyesdb tasks", (" threads",))


def _tenants(text: str, setup: str, figure: str, who: str = tenants.MANY) -> Line:
    label = "embedded" if setup == tenants.DIRECTORY else setup
    return Line(text, "tenants", tenants.case_name(setup, figure), who, (" threads",), label)


def _active(setup: str) -> list[Line]:
    return [
        _tenants("`handle` over 2,000 stores", setup, tenants.HANDLE),
        _tenants("appends to 10,000 stores by Zipf's law", setup, tenants.APPEND, tenants.ZIPF),
    ]


def _on_both_disks(text: str, load: str, stand_in: Line) -> list[Line]:
    real, emulated = (volume.case_name(load, disk) for disk in (volume.REAL, volume.EMULATED))
    line = Line(text, "volume", real, volume.OURS, (" threads",))
    return [
        replace(line, stand_in=replace(stand_in, text=text)),
        replace(line, text=f"{text}, emulated cloud volume", case=emulated),
    ]


_OVER_MANY = "64 asyncio tasks over 2,000 stores"
_SERVED_TASKS, _SERVED_THREADS = _many("", "server")
_ONE_STORE = _on_both_disks("64 asyncio tasks on one store", volume.ONE, _SERVED_TASKS)
_MANY_STORES = _on_both_disks(
    _OVER_MANY, volume.MANY, _tenants(_OVER_MANY, tenants.SERVER, tenants.APPEND)
)
_JOURNEY = Line("from a command to the read model, 2,000 tenants", "journey", journey.MANY)
_ONE_WRITER = Line("one writer", "single_writer", "1 event")

_ONE_PROCESS, _THREE_PROCESSES, _SIX_PROCESSES = (
    Line(
        f"the same, 10,000 tenants, one read model, {text}",
        "journey_scale",
        journey_scale.LARGE,
        who,
    )
    for text, who in (
        ("one process", journey_scale.ONE),
        ("three processes", journey_scale.THREE),
        ("six processes", journey_scale.SIX),
    )
)
_TEN_THOUSAND = [_ONE_PROCESS, replace(_THREE_PROCESSES, stand_in=_SIX_PROCESSES)]

HEADLINES = [_JOURNEY, *_TEN_THOUSAND, *_MANY_STORES, _ONE_WRITER]
RATES = [
    _ONE_WRITER,
    *_many("", "concurrent_writers"),
    _spread("concurrent_writers"),
    _tenants(_OVER_MANY, tenants.DIRECTORY, tenants.APPEND),
    *_active(tenants.DIRECTORY),
    *_many("conditional, ", "conditions", conditions.MANY),
    Line("batches of 100", "batches", "100 events"),
    Line(
        "one writer beside a busy thread",
        "busy_callers",
        busy_callers.ALONE,
        "pyesdb busy",
        (" busy",),
    ),
    Line("read all", "reads", reads.ALL),
    Line("read a stream of ten events", "reads", reads.APART),
    Line("consume and acknowledge", "following", following.CONSUME, is_alike=False),
    Line("64 asyncio tasks, 10 million events stored", "growth", growth.TASKS, "pyesdb 10M"),
    Line(
        "restore a store from its continuous backup",
        "continuous_backup",
        continuous_backup.RESTORE,
        continuous_backup.LARGE,
    ),
    Line("one writer", "server", "1 event"),
    _SERVED_THREADS,
    *_ONE_STORE,
    *_on_both_disks("64 asyncio tasks over 50 stores", volume.FEW, _spread("server")),
    *_MANY_STORES,
    *_active(tenants.SERVER),
    _JOURNEY,
    Line("the same with one read model in PostgreSQL", "journey", journey.MANY, journey.POSTGRES),
    *_TEN_THOUSAND,
    Line("batches of 100", "server", "100 events"),
    Line("read all", "server", reads.ALL),
    Line("read a stream of ten events", "server", reads.APART),
    Line("one writer", "cluster", "1 event", is_alike=False),
    *(replace(line, is_alike=False) for line in _many("", "cluster")),
    Line(
        "64 asyncio tasks over 1,000 stores",
        "tenants_cluster",
        tenants.case_name(tenants_cluster.CLUSTER, tenants.APPEND),
        tenants_cluster.MANY,
    ),
    Line("create 10,000 stores", "sleeping_stores", failover.CREATE),
    Line("write once to each of them", "sleeping_stores", sleeping_stores.WRITE),
]
COSTS = [
    Line("from an append to a follower", "following", following.SOON),
    Line("from a lone command to the read model", "journey", journey.DELAY),
    Line("file size", "disk_usage", disk_usage.FILE),
    Line("written to disk by one writer", "disk_usage", disk_usage.ALONE),
    Line("restart after a kill", "recovery", recovery.PROCESS, "pyesdb 1M"),
    _tenants("memory with 2,000 active stores", tenants.SERVER, tenants.MEMORY),
    Line("slowest append when a node stops, 50 stores", "failover", failover.STOPPED, failover.FEW),
    Line(
        "slowest append when a node is killed, 50 stores", "failover", failover.KILLED, failover.FEW
    ),
    *[
        Line(f"{case}, 10,000 stores", "sleeping_stores", case)
        for case in (
            sleeping_stores.WAKE,
            failover.IDLE,
            failover.RESIDENT,
            sleeping_stores.RESIDENT_RESTARTED,
            failover.START,
        )
    ],
]


def cases_of(row: str) -> set[str]:
    """The cases of a row that the manual's page shows."""
    return {line.case for line in [*RATES, *COSTS] if line.row == row}


def _has_run(line: Line, found: dict[str, Result]) -> bool:
    if line.row not in found:
        return False
    case = found[line.row].case(line.case)
    return line.ours in case.samples or line.ours in case.absent


def measured(lines: list[Line], found: dict[str, Result]) -> list[Line]:
    """The lines whose rows have a result. A line that has not run yields to its stand-in."""
    chosen = [line if _has_run(line, found) else line.stand_in or line for line in lines]
    return [line for line in chosen if line.row in found]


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


def _compare(line: Line, found: dict[str, Result]) -> _Compared:
    case = found[line.row].case(line.case)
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
    choose = max if chart.more_is_better(case) else min
    rival = choose(peers, key=lambda peer: peers[peer])
    ratio = results.ratio(case.samples[line.ours], rounds[rival])
    return replace(compared, rival=rival, ratio=f"{ratio:.2f}", has_lost=choose(ratio, 1) != ratio)


def _number(figure: float | None, *, is_best: bool = False) -> str:
    if figure is None:
        return "-"
    return f"**{chart.number(figure)}**" if is_best else chart.number(figure)


def _markdown(head: list[str], rows: list[list[str]]) -> str:
    rule = ["---", "---", *["---:"] * (len(head) - 2)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in [head, rule, *rows])


def _table(lines: list[Line], found: dict[str, Result]) -> str:
    compared = [_compare(line, found) for line in measured(lines, found)]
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


def _results_of(lines: list[Line], found: dict[str, Result]) -> dict[str, Result]:
    return {line.row: found[line.row] for line in measured(lines, found)}


def machine(used: dict[str, Result]) -> str:
    """What these results were measured on, and which of them come from quick runs."""
    if not used:
        return "Nothing has been measured yet."
    distinct = partial(_distinct, used)
    syncs = sorted(float(str(result.machine["fdatasync_us"])) for result in used.values())
    text = (
        f"{distinct('cpu')} with {distinct('cores')} cores, {distinct('system')}, "
        f"Python {distinct('python')}. One `fdatasync` took {syncs[0]:.0f} to {syncs[-1]:.0f} us. "
        "Clients, servers and nodes all share these cores and one disk."
    )
    rows_by_cpu: dict[object, list[str]] = {}
    for result in used.values():
        rows_by_cpu.setdefault(result.machine["cpu"], []).append(f'"{result.title}"')
    for cpu, titles in sorted(rows_by_cpu.items(), key=lambda item: -len(item[1]))[1:]:
        text += f"\nOnly {' and '.join(titles)} ran on the {cpu}."
    if quick := [f"`{row}`" for row, result in used.items() if result.size == QUICK]:
        text += (
            "\nThese benchmarks have only quick runs, which are shorter and use smaller stores: "
            f"{', '.join(quick)}."
        )
    return text


def page(found: dict[str, Result]) -> str:
    """Return the page. The same results always give the same text."""
    return _PAGE.format(
        rates=_table(RATES, found),
        emulated=_EMULATED if "volume" in found else "",
        costs=_table(COSTS, found),
        machine=machine(_results_of([*RATES, *COSTS], found)),
    )


def headlines(found: dict[str, Result]) -> str:
    """The README's table, with a paragraph about its method."""
    compared = [_compare(line, found) for line in measured(HEADLINES, found)]
    rows = [
        [c.setup, c.workload, _number(c.ours), rival, c.ratio]
        for c in compared
        for rival in [f"{PEERS[c.rival]}: {_number(c.peers[c.rival])}" if c.rival else "-"]
    ]
    used = _results_of(HEADLINES, found)
    cores = f"{_distinct(used, 'cores')} cores ({_distinct(used, 'cpu')})"
    notes = [f"Clients and servers shared {cores}, and each append was synced to disk."]
    if len({result.machine["cpu"] for result in used.values()}) > 1:
        notes.append("Rows come from different machines, so compare only their ratios.")
    if "volume" in used:
        notes.append(f"The cloud volume is emulated: {volume_emulator.DESCRIPTION}.")
    if any(result.size == QUICK for result in used.values()):
        notes.append("Some figures come from quick runs.")
    notes.append(
        "A ratio is the median of several repetitions. "
        "The [benchmarks](docs/reference/benchmarks.md) have the method and more cases."
    )
    table = _markdown(["setup", "workload", "PyESDB", "best peer", "ratio"], rows)
    return f"{table}\n\n{' '.join(notes)}"
