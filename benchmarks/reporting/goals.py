"""The goals of the rows, and how far a result is from them.

A figure has at most one goal, and a goal compares only contestants that do the same work.
"""

from dataclasses import dataclass, replace

from benchmarks.reporting import results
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
from benchmarks.rows.operations import continuous_backup, recovery, start
from benchmarks.rows.server import console, http_api, kurrent, server
from benchmarks.rows.tenants import many_stores, tenants, volume
from benchmarks.rows.worker import journey, journey_scale, slow_effects


@dataclass(frozen=True)
class Goal:
    """`ours` against `theirs` (of `their_case`, else the same case), or at least `factor` alone.

    `beside` names a contestant whose ratio is shown beside such an absolute goal. `at_most`: less
    is better. `required` is a lower bar, as a contestant and a factor, which a run prints too.
    `formerly` is the contestant that an earlier run measured instead of `ours`.
    """

    key: str
    row: str
    case: str
    ours: str
    theirs: str | None
    factor: float
    their_case: str | None = None
    beside: str | None = None
    at_most: bool = False
    required: tuple[str, float] | None = None
    formerly: str | None = None

    def as_recorded(self, result: Result) -> "Goal":
        """This goal, with the contestant that the result has measured."""
        if self.formerly and self.formerly in result.case(self.case).samples:
            return replace(self, ours=self.formerly)
        return self


@dataclass(frozen=True)
class Verdict:
    """A goal with its figures. `met` is None when a contestant is absent: `absent` says why."""

    goal: Goal
    unit: str
    figure: float | None
    other: float | None
    ratio: float | None
    met: bool | None
    absent: str = ""


_TASKS, _THREADS, _UMA = "pyesdb tasks", "pyesdb threads", "umadb threads"


def _following() -> list[Goal]:
    """A latency includes the commit of the append."""
    f, row = following, "following"
    return [
        Goal("follow-thread", row, f.SOON, "pyesdb", None, 1000, beside="umadb", at_most=True),
        Goal("follow-tasks", row, f.SOON, _TASKS, None, 1000, beside="umadb", at_most=True),
        Goal("given", row, f.GIVEN, "pyesdb", None, 1000, at_most=True),
        Goal("follow-umadb", row, f.FOLLOW, "pyesdb", "umadb", 1.0),
        Goal("consume", row, f.CONSUME, "pyesdb", None, 30_000),
    ]


def _served() -> list[Goal]:
    """One caller, many callers, and reads, each beside UmaDB's server."""
    alone, many = server.CONDITIONS
    pairs = ("tasks", _TASKS), ("threads", _THREADS)
    return [
        Goal("served-single", "server", "1 event", "pyesdb", "umadb", 1.5),
        *(Goal(f"served-{key}", "server", "64 writers", who, _UMA, 2.0) for key, who in pairs),
        Goal("served-stores", "server", concurrent_writers.SPREAD, _TASKS, _UMA, 0.5),
        Goal("served-batch100", "server", "100 events", "pyesdb", "umadb", 1.0),
        Goal("served-all", "server", reads.ALL, "pyesdb", "umadb", 1.0),
        Goal("served-apart", "server", reads.APART, "pyesdb", "umadb", 1.0),
        Goal("served-condition-alone", "server", alone, "pyesdb", "umadb", 1.5),
        *(Goal(f"served-condition-{key}", "server", many, who, _UMA, 2.0) for key, who in pairs),
    ]


def _protocols() -> list[Goal]:
    """What HTTP and KurrentDB's protocol may cost a server, beside the native protocol."""
    h, k = http_api, kurrent
    return [
        Goal("http-append", "http_api", h.APPEND, h.HTTP, h.NATIVE, 2.5, at_most=True),
        Goal("http-memory", "http_api", h.ADDED, h.HTTP, None, 10, at_most=True),
        Goal("kurrent-append", "kurrent", k.APPEND, k.KURRENT, k.NATIVE, 5, at_most=True),
        Goal("kurrent-read", "kurrent", k.READ, k.KURRENT, k.NATIVE, 6, at_most=True),
    ]


def _growth(key: str, case: str) -> list[Goal]:
    """Flat within 15 %."""
    return [
        Goal(f"{key}-{who[7:]}", "growth", case, who, "pyesdb 10k", 0.85)
        for who in ("pyesdb 1M", "pyesdb 10M")
    ]


def _recovery(who: str) -> Goal:
    """A second; that nothing acknowledged is lost is no goal but a condition of each figure."""
    size = who.removeprefix("pyesdb ")
    return Goal(
        f"recovery-append-{size}", "recovery", recovery.APPEND, who, None, 1000, at_most=True
    )


def _backup() -> list[Goal]:
    """Memory is flat if the large store needs at most a quarter more than the small one."""
    b, row = continuous_backup, "continuous_backup"
    return [
        Goal("backup-one", row, b.APPENDS[tenants.ONE], b.WITH, b.WITHOUT, 0.9),
        Goal("backup-many", row, b.APPENDS[tenants.MANY], b.WITH, b.WITHOUT, 0.9),
        Goal("backup-puts", row, b.PUTS, b.WITH, None, 1, at_most=True),
        Goal("backup-restore", row, b.RESTORE, b.LARGE, None, 50_000),
        *(
            Goal(
                f"backup-memory-{key}", row, b.memory_of(step), b.LARGE, b.SMALL, 1.25, at_most=True
            )
            for key, step in {"base": b.BASE, "restore": b.RESTORE, "replay": b.REPLAY}.items()
        ),
    ]


def _sharing() -> list[Goal]:
    """Active stores that share streams."""
    t, row = tenants_cluster, "tenants_cluster"
    append, rotation = (tenants.case_name(t.CLUSTER, load) for load in (tenants.APPEND, t.ROTATION))
    return [
        Goal("sharing-many", row, append, t.MANY, tenants.ONE, 0.2),
        Goal("sharing-few", row, append, t.SHARED, t.OWN, 2.0),
        *[
            Goal(key, row, f"{case}, 99th percentile", t.MANY, None, 1000, at_most=True)
            for key, case in {"sharing-delay": append, "sharing-rotation": rotation}.items()
        ],
    ]


def _sleeping() -> list[Goal]:
    """The limits for a cluster with 10,000 stores."""
    row, who = "sleeping_stores", sleeping_stores.WHO
    return [
        Goal("sleeping-create", row, failover.CREATE, who, None, 40),
        Goal("sleeping-write", row, sleeping_stores.WRITE, who, None, 27.5),
        Goal("sleeping-idle", row, failover.IDLE, who, None, 11, at_most=True),
        Goal(
            "sleeping-resident",
            row,
            sleeping_stores.RESIDENT_RESTARTED,
            who,
            None,
            390,
            at_most=True,
        ),
        Goal("sleeping-start", row, failover.START, who, None, 15_000, at_most=True),
        Goal("sleeping-wake", row, sleeping_stores.WAKE, who, None, 100, at_most=True),
    ]


def _tenants() -> list[Goal]:
    """Thousands of active stores beside fifty, and what they cost a server."""
    t, row = tenants, "tenants"
    ratios = [
        ("append", t.APPEND, t.MANY, t.FEW, 0.5),
        ("handle", t.HANDLE, t.MANY, t.FEW, 0.5),
        ("zipf", t.APPEND, t.ZIPF, t.FEW, 0.2),
    ]
    costs = [
        ("memory", t.MEMORY, t.MANY, 1200),
        ("log", t.LOG, t.MANY, 1000),
        ("stop", t.STOP, t.MANY, 20_000),
        ("budget", t.MEMORY, t.LITTLE_MEMORY, 512),
        ("descriptors", t.DESCRIPTORS, t.FEW_FILES, 1024),
    ]
    return [
        *(
            Goal(f"tenants-{setup}-{key}", row, t.case_name(setup, load), ours, theirs, factor)
            for setup in (t.DIRECTORY, t.SERVER)
            for key, load, ours, theirs, factor in ratios
        ),
        Goal("tenants-server-busy", row, t.case_name(t.SERVER, t.BUSY), t.MANY, t.ONE, 0.9),
        *(
            Goal(f"tenants-{key}", row, t.case_name(t.SERVER, cost), who, None, most, at_most=True)
            for key, cost, who, most in costs
        ),
    ]


def _journey() -> list[Goal]:
    """The goals against the release mean "no worse", with an allowance for noise."""
    j, row = journey, "journey"
    return [
        Goal("journey-many", row, j.MANY, j.OURS, j.PEER, 2.2),
        Goal("journey-postgres", row, j.MANY, j.POSTGRES, j.PEER, 2.0),
        Goal("journey-calls", row, j.CALLS, j.OURS, None, 2.2, at_most=True),
        Goal("journey-syncs", row, j.SYNCS, j.OURS, None, 2.0, at_most=True),
        Goal("journey-one", row, j.ONE, j.OURS, j.RELEASED, 2.3),
        Goal("journey-delay", row, j.DELAY, j.OURS, j.PEER, 1.0, at_most=True),
        Goal("journey-handle", row, j.COMMANDS, j.HANDLING, j.APPENDING, 0.6),
        Goal("journey-cluster", row, j.CLUSTER, j.OURS, j.APPENDING, 0.4),
        Goal("journey-workers", row, j.WAITING, j.TWO_WORKERS, j.OURS, 1.7),
        Goal("journey-quiet", row, j.QUIET, j.BESIDE, j.ALONE, 3.0, at_most=True),
        Goal("journey-idle-cpu", row, j.IDLE_CPU, j.OURS, j.RELEASED, 1.1, at_most=True),
        Goal("journey-idle-memory", row, j.IDLE_MEMORY, j.OURS, j.RELEASED, 1.1, at_most=True),
    ]


def _journey_scale() -> list[Goal]:
    j, row, peer = journey_scale, "journey_scale", journey.PEER
    return [
        Goal("scale-one", row, j.LARGE, j.ONE, peer, 1.0, required=(j.RELEASED, 4.0)),
        Goal(
            "scale-processes",
            row,
            j.LARGE,
            j.THREE,
            peer,
            2.2,
            required=(peer, 1.5),
            formerly=j.SIX,
        ),
    ]


GOALS = [
    Goal("single-apsw", "single_writer", "1 event", "pyesdb", "apsw", 0.8),
    Goal("tasks64-umadb", "concurrent_writers", "64 writers", _TASKS, _UMA, 2.2),
    Goal("threads64-umadb", "concurrent_writers", "64 writers", _THREADS, _UMA, 1.0),
    Goal(
        "tasks512-tasks64", "concurrent_writers", "512 writers", _TASKS, _TASKS, 0.9, "64 writers"
    ),
    Goal("batch100-apsw", "batches", "100 events", "pyesdb", "apsw", 1.0),
    Goal("all-apsw", "reads", reads.ALL, "pyesdb", "apsw", 1.0),
    Goal("apart", "reads", reads.APART, "pyesdb", None, 40_000, beside="apsw"),
    Goal("condition-alone", "conditions", conditions.ALONE, "pyesdb", "umadb", 2.0),
    Goal("condition-threads", "conditions", conditions.MANY, _THREADS, _UMA, 1.0),
    Goal("condition-tasks", "conditions", conditions.MANY, _TASKS, _UMA, 1.3),
    *_following(),
    *_served(),
    *_protocols(),
    Goal("console-pages", "console", console.SLOWEST, console.WHO, None, 300, at_most=True),
    Goal("cluster-jetstream", "cluster", "64 writers", _TASKS, "jetstream", 0.6),
    Goal("many-create", "many_stores", many_stores.CREATE, "pyesdb", None, 500, beside="fdatasync"),
    Goal("many-start", "many_stores", many_stores.START, "pyesdb", None, 5_000, at_most=True),
    Goal("many-resident", "many_stores", many_stores.RESIDENT, "pyesdb", None, 400, at_most=True),
    Goal("many-reopen", "many_stores", many_stores.REOPEN, "pyesdb", None, 5_000, at_most=True),
    Goal("start-help", "start", start.HELP, "pyesdb", start.RELEASED, 0.55, at_most=True),
    Goal("start-append", "start", start.APPEND, "pyesdb", start.RELEASED, 0.7, at_most=True),
    Goal("start-script", "start", start.SCRIPT, "pyesdb", start.RELEASED, 0.85, at_most=True),
    *_tenants(),
    Goal(
        "volume-many",
        "volume",
        volume.case_name(volume.MANY, volume.EMULATED),
        volume.OURS,
        _UMA,
        1.3,
    ),
    *_journey(),
    *_journey_scale(),
    Goal(
        "outbox-batch",
        "slow_effects",
        slow_effects.OUTBOX,
        slow_effects.BATCH,
        None,
        2_000,
        beside="pyesdb",
    ),
    Goal(
        "outbox-parallel", "slow_effects", slow_effects.OUTBOX, slow_effects.PARALLEL, "pyesdb", 5.0
    ),
    Goal(
        "rebuild-batch", "slow_effects", slow_effects.REBUILD, slow_effects.ON_BATCH, "pyesdb", 10.0
    ),
    *_growth("growth-replay", growth.REPLAY),
    *_growth("growth-single", growth.SINGLE),
    *_growth("growth-tasks", growth.TASKS),
    Goal("bytes-alone", "disk_usage", disk_usage.ALONE, "pyesdb", None, 20 * 1024, at_most=True),
    Goal("bytes-tasks64", "disk_usage", disk_usage.MANY, _TASKS, None, 8 * 1024, at_most=True),
    Goal("bytes-file", "disk_usage", disk_usage.FILE, "pyesdb", None, 450, at_most=True),
    _recovery("pyesdb 1M"),
    _recovery("pyesdb 10M"),
    *_backup(),
    Goal("busy-apsw", "busy_callers", busy_callers.ALONE, "pyesdb busy", "apsw busy", 0.8),
    Goal("node-stopped", "failover", failover.STOPPED, failover.FEW, None, 500, at_most=True),
    Goal("node-killed", "failover", failover.KILLED, failover.FEW, None, 10_000, at_most=True),
    *_sharing(),
    *_sleeping(),
]


def judge(goal: Goal, result: Result) -> Verdict:
    """The figure of a goal, its ratio, and whether it is met."""
    goal, case = goal.as_recorded(result), result.case(goal.case)
    figure = results.figure(case, goal.ours)
    if figure is None:
        why = case.absent.get(goal.ours, "not measured")
        return Verdict(goal, case.unit, None, None, None, None, f"{goal.ours}: {why}")
    if goal.theirs is None:
        other = case.samples.get(goal.beside or "")
        beside = results.ratio(case.samples[goal.ours], other) if other else None
        met = figure <= goal.factor if goal.at_most else figure >= goal.factor
        return Verdict(goal, case.unit, figure, None, beside, met)
    other_case = result.case(goal.their_case or goal.case)
    other = results.figure(other_case, goal.theirs)
    if other is None:
        why = other_case.absent.get(goal.theirs, "not measured")
        return Verdict(goal, case.unit, figure, None, None, None, f"{goal.theirs}: {why}")
    ratio = results.ratio(case.samples[goal.ours], other_case.samples[goal.theirs])
    met = ratio <= goal.factor if goal.at_most else ratio >= goal.factor
    return Verdict(goal, case.unit, figure, other, ratio, met)


def verdicts(found: dict[str, Result]) -> list[Verdict]:
    """Every goal whose case was measured. A result may be older than a case."""
    measured = {(row, case.name) for row, result in found.items() for case in result.cases}
    return [judge(goal, found[goal.row]) for goal in GOALS if (goal.row, goal.case) in measured]
