"""The short page of the manual: the main figures of each setup beside those of the peers."""

from dataclasses import dataclass

from benchmarks import (
    busy_callers,
    chart,
    concurrent_writers,
    conditions,
    continuous_backup,
    disk_usage,
    failover,
    following,
    growth,
    reads,
    recovery,
    results,
    sleeping_stores,
    tenants,
    tenants_cluster,
)
from benchmarks.results import Result
from benchmarks.rounds import Case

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
    "journey": "server",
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

Each figure is the median of alternating rounds. The best figure of a row is bold, and a dash means
not measured. The last column divides PyESDB's figure by that of the best peer.

## Throughput

Higher is better. {rates}

UmaDB has no acknowledgements, so its figure for consuming is that of a plain subscription.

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

Run these commands in a clone. `benchmarks/RESULTS.md` has all cases with their spread, charts,
goals and versions, and `benchmarks/DESIGN.md` describes the method. `python -m benchmarks --docs`
generates this page from the stored results. To test your own disk, see [](../howto/measuring.md).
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
        _tenants("64 asyncio tasks over 2,000 stores", setup, tenants.APPEND),
        _tenants("`handle` over 2,000 stores", setup, tenants.HANDLE),
        _tenants("appends to 10,000 stores by Zipf's law", setup, tenants.APPEND, tenants.ZIPF),
    ]


RATES = [
    Line("one writer", "single_writer", "1 event"),
    *_many("", "concurrent_writers"),
    _spread("concurrent_writers"),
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
    Line("consume and acknowledge", "following", following.CONSUME),
    Line("64 asyncio tasks, 10 million events stored", "growth", growth.TASKS, "pyesdb 10M"),
    Line(
        "restore a store from its continuous backup",
        "continuous_backup",
        continuous_backup.RESTORE,
        continuous_backup.LARGE,
    ),
    Line("one writer", "server", "1 event"),
    *_many("", "server"),
    _spread("server"),
    *_active(tenants.SERVER),
    Line("batches of 100", "server", "100 events"),
    Line("read all", "server", reads.ALL),
    Line("read a stream of ten events", "server", reads.APART),
    Line("one writer", "cluster", "1 event"),
    *_many("", "cluster"),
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


def setup_of(row: str) -> str:
    """Return "embedded", "server" or "cluster"."""
    return SETUPS.get(row, "embedded")


def _figure_of(peer: str, line: Line, case: Case) -> float | None:
    names = [peer + variant for variant in line.variants if peer + variant in case.samples]
    return results.figure(case, names[0]) if names else None


def _cells(line: Line, case: Case) -> tuple[list[str], bool | None]:
    """Return the cells of a line, and whether a peer is better (None without a peer)."""
    ours = results.figure(case, line.ours)
    peers = [_figure_of(peer, line, case) for peer in PEERS]
    choose = max if chart.more_is_better(case) else min
    rival = choose((figure for figure in peers if figure is not None), default=None)
    best, ratio, lost = None, "-", None
    if ours is not None and rival is not None:
        best = choose(ours, rival)
        ratio, lost = f"{ours / rival:.2f}", best != ours

    def shown(figure: float | None) -> str:
        if figure is None:
            return "-"
        return f"**{chart.number(figure)}**" if figure == best else chart.number(figure)

    workload = f"{line.text} ({case.unit})"
    return [line.setup or setup_of(line.row), workload, *map(shown, [ours, *peers]), ratio], lost


def _table(lines: list[Line], found: dict[str, Result]) -> str:
    rows = [_cells(line, found[line.row].case(line.case)) for line in lines if line.row in found]
    losses = [lost for _, lost in rows if lost is not None]
    head = ["setup", "workload", "PyESDB", *PEERS.values(), "ratio"]
    rule = ["---", "---", *["---:"] * (len(head) - 2)]
    table = [f"| {' | '.join(cells)} |" for cells in [head, rule, *(cells for cells, _ in rows)]]
    score = f"A peer is better than PyESDB in {sum(losses)} of {len(losses)} comparisons."
    return "\n".join([score, "", *table])


def _machine(used: dict[str, Result]) -> str:
    if not used:
        return "Nothing has been measured yet."

    def distinct(key: str) -> str:
        return " and ".join(sorted({str(result.machine[key]) for result in used.values()}))

    syncs = sorted(float(str(result.machine["fdatasync_us"])) for result in used.values())
    text = (
        f"{distinct('cpu')} with {distinct('cores')} cores, {distinct('system')}, "
        f"Python {distinct('python')}. One `fdatasync` took {syncs[0]:.0f} to {syncs[-1]:.0f} us. "
        "Clients, servers and nodes all share these cores and one disk."
    )
    if quick := [f"`{row}`" for row, result in used.items() if result.size == results.QUICK]:
        text += (
            "\nThese benchmarks have only quick runs, which are shorter and use smaller stores: "
            f"{', '.join(quick)}."
        )
    return text


def page(found: dict[str, Result]) -> str:
    """Return the page. The same results always give the same text."""
    used = {line.row: found[line.row] for line in [*RATES, *COSTS] if line.row in found}
    return _PAGE.format(
        rates=_table(RATES, found), costs=_table(COSTS, found), machine=_machine(used)
    )
