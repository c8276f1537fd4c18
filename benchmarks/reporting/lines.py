"""The lines of the report. Every case with a peer has one, also if the peer wins."""

from dataclasses import dataclass, replace

from benchmarks.rows.cluster import failover, tenants_cluster
from benchmarks.rows.embedded import busy_callers, conditions, disk_usage, following, reads
from benchmarks.rows.operations import continuous_backup, recovery, start, whole_store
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
    "tenants": "server",
    "volume": "server",
    "journey": "server",
    "journey_scale": "server",
    "cluster": "cluster",
    "failover": "cluster",
    "tenants_cluster": "cluster",
}
"""The setup of a row. All other rows measure the embedded library."""


@dataclass(frozen=True)
class Line:
    """One line of a table. In this case, a peer's name has one of the `endings`."""

    text: str
    row: str
    case: str
    ours: str = "pyesdb"
    endings: tuple[str, ...] = ("",)
    is_alike: bool = True
    """False if the peers do less work. The line then has their figures, but no ratio."""


_THREADS = (" threads",)


def _many(row: str) -> list[Line]:
    return [
        Line("64 asyncio tasks", row, "64 writers", "pyesdb tasks", _THREADS),
        Line("64 threads", row, "64 writers", "pyesdb threads", _THREADS),
    ]


def _tenants(text: str, figure: str, who: str = tenants.MANY) -> Line:
    return Line(text, "tenants", tenants.case_name(tenants.SERVER, figure), who, _THREADS)


def _volume(text: str, case: str) -> Line:
    return Line(text, "volume", case, volume.OURS, _THREADS)


def _scale(text: str, who: str, case: str = journey_scale.LARGE) -> Line:
    return Line(text, "journey_scale", case, who)


_OVER_MANY = "64 asyncio tasks over 2,000 stores"
_EMULATED = volume.case_name(volume.MANY, volume.EMULATED)
_SCALE_CPU = f"{journey_scale.LARGE}: {journey_sides.TOTAL_CPU}"
_SERVER_CPU = f"{journey_scale.LARGE}: {journey_sides.SERVER_CPU}"
_CLUSTER_APPEND = tenants.case_name(tenants_cluster.CLUSTER, tenants.APPEND)

_ONE_WRITER = Line("one writer", "single_writer", "1 event")
_JOURNEYS = [
    Line("from a command to the read model, 2,000 tenants", "journey", journey.MANY),
    _scale("the same, 10,000 tenants, one read model", journey_scale.DEFAULT),
]
_MANY_STORES = [
    _volume(_OVER_MANY, volume.case_name(volume.MANY, volume.REAL)),
    _volume(f"{_OVER_MANY}, emulated cloud volume", _EMULATED),
]

HEADLINES = [*_JOURNEYS, *_MANY_STORES, _ONE_WRITER]
RATES = [
    _ONE_WRITER,
    *_many("concurrent_writers"),
    Line(
        "16 threads beside a busy thread",
        "busy_callers",
        busy_callers.MANY,
        "pyesdb threads busy",
        (" threads busy",),
    ),
    Line("batches of 100", "batches", "100 events"),
    Line("follow stored events", "following", following.FOLLOW),
    Line("consume and acknowledge", "following", following.CONSUME, is_alike=False),
    Line("one writer", "server", "1 event"),
    *_many("server"),
    Line("the same with append conditions", "server", conditions.MANY, "pyesdb threads", _THREADS),
    Line("batches of 100", "server", "100 events"),
    Line("read all", "server", reads.ALL),
    Line("read a stream of ten events", "server", reads.APART),
    *_MANY_STORES,
    _tenants(f"{_OVER_MANY}, within 512 MB", tenants.APPEND, tenants.LITTLE_MEMORY),
    _tenants("the same within 1,024 descriptors", tenants.APPEND, tenants.FEW_FILES),
    _tenants("`handle` over 2,000 stores", tenants.HANDLE),
    *_JOURNEYS,
    _scale("the same with `--processes 1`, which keeps under half of the stores open",
           journey_scale.ONE),
    Line("one writer", "cluster", "1 event", is_alike=False),
    Line("64 asyncio tasks", "cluster", "64 writers", "pyesdb tasks", _THREADS, is_alike=False),
    Line("64 asyncio tasks over 1,000 stores", "tenants_cluster", _CLUSTER_APPEND,
         tenants_cluster.MANY),
]  # fmt: skip
COSTS = [
    Line("from an append to a follower", "following", following.SOON),
    Line("the same, 99th percentile", "following", following.LATE),
    Line("file size", "disk_usage", disk_usage.FILE),
    Line("written to disk by one writer", "disk_usage", disk_usage.ALONE),
    Line("import, open an existing database and append once", "start", start.TOGETHER),
    Line("memory after the first append", "start", start.OPENED),
    Line("restart after a kill", "recovery", recovery.PROCESS, "pyesdb 1M"),
    _tenants("99th percentile of an append, 2,000 stores", f"{tenants.APPEND}, 99th percentile"),
    replace(_tenants("memory with 50 active stores", tenants.MEMORY, tenants.FEW), endings=()),
    _tenants("memory with 2,000 active stores", tenants.MEMORY),
    _tenants("open files with 2,000 active stores", tenants.DESCRIPTORS),
    *(
        _volume(f"{cost}, 2,000 stores, emulated cloud volume", f"{_EMULATED}: {cost}")
        for cost in (volume.IOS, volume.CPU)
    ),
    Line("from a lone command to the read model", "journey", journey.DELAY),
    Line("syncs from a command to the read model, 2,000 tenants", "journey", journey.SYNCS),
    Line("CPU time from a command to the read model, 2,000 tenants", "journey", journey.CPU),
    _scale("the same, 10,000 tenants", journey_scale.DEFAULT, _SCALE_CPU),
    _scale("the same, only the server", journey_scale.DEFAULT, _SERVER_CPU),
    _scale("the same, only the server's busiest process", journey_scale.DEFAULT,
           f"{journey_scale.LARGE}: {journey_sides.BUSIEST_CPU}"),
    _scale("the same, 10,000 tenants, `--processes 1`", journey_scale.ONE, _SCALE_CPU),
    _scale("the same, only the server", journey_scale.ONE, _SERVER_CPU),
    Line("memory of an idle worker, 2,000 tenants", "journey", journey.IDLE_MEMORY),
    Line("99th percentile of an append, 1,000 stores", "tenants_cluster",
         f"{_CLUSTER_APPEND}, 99th percentile", tenants_cluster.MANY),
    Line("slowest append when a node stops", "failover", failover.STOPPED, failover.FEW),
    Line("slowest append when a node is killed", "failover", failover.KILLED, failover.FEW),
    Line("memory of a node with its log server, 50 stores", "failover", failover.RESIDENT,
         failover.FEW),
]  # fmt: skip
OPERATIONS = [
    Line("rewrite the file in a scavenge, while writes wait", "whole_store", whole_store.REWRITE),
    Line("verify", "whole_store", whole_store.VERIFY),
    Line("back up into a file", "whole_store", whole_store.BACKUP),
    Line("restore from that file", "whole_store", whole_store.RESTORE),
    Line("restore from a continuous backup", "continuous_backup", continuous_backup.RESTORE,
         continuous_backup.LARGE),
]  # fmt: skip
LINES = [*RATES, *COSTS, *OPERATIONS]
