"""The lines of the report. Every case with a peer has one, also if the peer wins."""

from dataclasses import dataclass, replace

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
from benchmarks.rows.worker import journey, journey_scale, journey_sides

PEERS = {
    "umadb": "UmaDB",
    "eventsourcing": "eventsourcing, SQLite",
    "eventsourcing pg": "eventsourcing, PostgreSQL",
    "message-db": "message-db",
}
SETUPS = {
    "server": "server",
    "tenants": "embedded and server",
    "volume": "server",
    "journey": "server",
    "journey_scale": "server",
    "continuous_backup": "embedded and server",
    "cluster": "cluster",
    "failover": "cluster",
    "tenants_cluster": "cluster",
    "sleeping_stores": "cluster",
}
"""The setup of a row. All other rows measure the embedded library."""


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


def _many(text: str, row: str, case: str = "64 writers", count: int = 64) -> list[Line]:
    return [
        Line(f"{text}{count} asyncio tasks", row, case, "pyesdb tasks", (" threads", "")),
        Line(f"{text}{count} threads", row, case, "pyesdb threads", (" threads", "")),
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


def _on_both_disks(text: str, load: str) -> list[Line]:
    real, emulated = (volume.case_name(load, disk) for disk in (volume.REAL, volume.EMULATED))
    line = Line(text, "volume", real, volume.OURS, (" threads",))
    return [
        line,
        replace(line, text=f"{text}, emulated cloud volume", case=emulated),
    ]


_PROCESSES = {"one process": journey_scale.ONE, "three processes": journey_scale.THREE}
_OVER_MANY = "64 asyncio tasks over 2,000 stores"
_MANY_STORES = _on_both_disks(_OVER_MANY, volume.MANY)
_JOURNEY = Line("from a command to the read model, 2,000 tenants", "journey", journey.MANY)
_ONE_WRITER = Line("one writer", "single_writer", "1 event")

_TEN_THOUSAND = [
    Line(
        f"the same, 10,000 tenants, one read model, {text}",
        "journey_scale",
        journey_scale.LARGE,
        who,
    )
    for text, who in _PROCESSES.items()
]

_START = {
    "import": "import the library",
    "memory after the import": "memory after the import",
    "open what is not there": "create a database",
    "first append to what is new": "first append to a new database",
    "open what is there": "open an existing database",
    "first append to what was there": "first append to an existing database",
    "memory after the first append": "memory after the first append",
    "process: start, import, open, append, end": "a whole process that appends once",
}
"""The text for each case of the row `start`."""

HEADLINES = [_JOURNEY, *_TEN_THOUSAND, *_MANY_STORES, _ONE_WRITER]
RATES = [
    _ONE_WRITER,
    *_many("", "concurrent_writers"),
    *_many("", "concurrent_writers", "512 writers", 512),
    _spread("concurrent_writers"),
    _tenants(_OVER_MANY, tenants.DIRECTORY, tenants.APPEND),
    *_active(tenants.DIRECTORY),
    Line("conditional, one writer", "conditions", conditions.ALONE),
    *_many("conditional, ", "conditions", conditions.MANY),
    Line("batches of 100", "batches", "100 events"),
    Line(
        "one writer beside a busy thread",
        "busy_callers",
        busy_callers.ALONE,
        "pyesdb busy",
        (" busy",),
    ),
    Line("16 threads", "busy_callers", "16 threads", "pyesdb threads", (" threads",)),
    Line(
        "16 threads beside a busy thread",
        "busy_callers",
        "16 threads",
        "pyesdb threads busy",
        (" threads busy",),
    ),
    Line("read all", "reads", reads.ALL),
    Line("read a stream of ten events", "reads", reads.APART),
    Line("follow stored events", "following", following.FOLLOW),
    Line("consume and acknowledge", "following", following.CONSUME, is_alike=False),
    *(
        Line(f"{text}, {size} events stored", "growth", case, who)
        for text, case in {
            "one writer": growth.SINGLE,
            "64 asyncio tasks": growth.TASKS,
            "read a stream of ten events": growth.REPLAY,
        }.items()
        for size, who in {"10,000": "pyesdb 10k", "10 million": "pyesdb 10M"}.items()
    ),
    Line(
        "restore a store from its continuous backup",
        "continuous_backup",
        continuous_backup.RESTORE,
        continuous_backup.LARGE,
    ),
    Line("one writer", "server", "1 event"),
    *_many("", "server"),
    Line("conditional, one writer", "server", conditions.ALONE),
    *_many("conditional, ", "server", conditions.MANY),
    replace(_spread("server"), text="64 asyncio tasks over 50 new stores"),
    *_on_both_disks("64 asyncio tasks on one store", volume.ONE),
    *_on_both_disks("64 asyncio tasks over 50 stores", volume.FEW),
    *_MANY_STORES,
    _tenants("appends to 2,000 stores with 400 events each", tenants.SERVER, tenants.APPEND),
    _tenants("the same within 512 MB", tenants.SERVER, tenants.APPEND, tenants.LITTLE_MEMORY),
    _tenants(
        "the same within 1,024 descriptors", tenants.SERVER, tenants.APPEND, tenants.FEW_FILES
    ),
    _tenants("one busy store among 2,000", tenants.SERVER, tenants.BUSY),
    _tenants("the same store alone", tenants.SERVER, tenants.BUSY, tenants.ONE),
    *_active(tenants.SERVER),
    _JOURNEY,
    Line("the same with one read model in PostgreSQL", "journey", journey.MANY, journey.POSTGRES),
    *_TEN_THOUSAND,
    Line("a consumer that waits 20 ms, 100 tenants, one worker", "journey", journey.WAITING),
    Line("the same with two workers", "journey", journey.WAITING, journey.TWO_WORKERS),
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
    Line(
        "from a command to the read model, 1,000 tenants",
        "journey",
        journey.CLUSTER,
        setup="cluster",
    ),
    Line("create 10,000 stores", "sleeping_stores", failover.CREATE),
    Line("write once to each of them", "sleeping_stores", sleeping_stores.WRITE),
]
COSTS = [
    Line("from an append to a follower", "following", following.SOON),
    Line("the same, 99th percentile", "following", following.LATE),
    Line("from an append to a consumer", "following", following.GIVEN),
    Line("file size", "disk_usage", disk_usage.FILE),
    Line("written to disk by one writer", "disk_usage", disk_usage.ALONE),
    Line(
        "written to disk by 64 asyncio tasks",
        "disk_usage",
        disk_usage.MANY,
        "pyesdb tasks",
        (" threads",),
    ),
    Line(
        "the same with three tags",
        "disk_usage",
        disk_usage.MANY,
        "pyesdb tasks tagged",
        (" threads tagged",),
    ),
    *(Line(text, "start", case) for case, text in _START.items()),
    Line("restart after a kill", "recovery", recovery.PROCESS, "pyesdb 1M"),
    *(
        _tenants(f"{text} with 2,000 active stores", setup, figure)
        for setup in (tenants.DIRECTORY, tenants.SERVER)
        for text, figure in {
            "99th percentile of an append": f"{tenants.APPEND}, 99th percentile",
            "memory": tenants.MEMORY,
            "open files": tenants.DESCRIPTORS,
        }.items()
    ),
    *(
        Line(
            f"{cost}, 2,000 stores, emulated cloud volume",
            "volume",
            f"{volume.case_name(volume.MANY, volume.EMULATED)}: {cost}",
            variants=(" threads",),
        )
        for cost in ("I/Os for an append", "server CPU for an append")
    ),
    Line("from a lone command to the read model", "journey", journey.DELAY),
    Line("syncs from a command to the read model, 2,000 tenants", "journey", journey.SYNCS),
    Line(
        "CPU time from a command to the read model, 2,000 tenants",
        "journey",
        "CPU time for an event",
    ),
    *(
        Line(
            f"the same, 10,000 tenants, {text}{part}",
            "journey_scale",
            f"{journey_scale.LARGE}: {cost}",
            who,
        )
        for text, who in _PROCESSES.items()
        for part, cost in {
            "": journey_sides.TOTAL_CPU,
            ": only the server": journey_sides.SERVER_CPU,
            ": only its busiest process": journey_sides.BUSIEST_CPU,
        }.items()
        if (who, cost) != (journey_scale.ONE, journey_sides.BUSIEST_CPU)  # the whole server again
    ),
    Line("memory of an idle worker, 2,000 tenants", "journey", journey.IDLE_MEMORY),
    Line("99th percentile of a quiet tenant", "journey", journey.QUIET, journey.ALONE),
    Line("the same beside a busy HTTP tenant", "journey", journey.QUIET, journey.BESIDE),
    *(
        Line(
            f"99th percentile of an {load}, 1,000 stores",
            "tenants_cluster",
            f"{tenants.case_name(tenants_cluster.CLUSTER, load)}, 99th percentile",
            tenants_cluster.MANY,
        )
        for load in (tenants.APPEND, tenants_cluster.ROTATION)
    ),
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
