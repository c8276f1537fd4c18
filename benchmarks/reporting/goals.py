"""The goals behind the README's claims, and how far the results are from them.

A figure has at most one goal, and a goal compares only contestants that do the same work.
"""

from dataclasses import dataclass
from statistics import median

from benchmarks.reporting import results
from benchmarks.reporting.results import Result
from benchmarks.rows.cluster import failover
from benchmarks.rows.operations import continuous_backup
from benchmarks.rows.tenants import tenants, volume
from benchmarks.rows.worker import journey, journey_scale


@dataclass(frozen=True)
class Goal:
    """A limit for the ratio of `ours` to `theirs`, or without `theirs` for the figure itself.

    It is a lower limit for a rate, and an upper limit for a cost.
    """

    key: str
    text: str
    row: str
    case: str
    ours: str
    theirs: str | None
    limit: float


@dataclass(frozen=True)
class Verdict:
    """A goal with its measured ratio or figure."""

    goal: Goal
    value: float
    is_rate: bool

    @property
    def is_met(self) -> bool:
        """Whether the value is within the goal's limit."""
        return self.value >= self.goal.limit if self.is_rate else self.value <= self.goal.limit


GOALS = [
    Goal("journey-many", "from a command to the read model, 2,000 tenants: ratio to eventsourcing",
         "journey", journey.MANY, journey.OURS, journey.PEER, 2.2),
    Goal("scale-default", "the same with 10,000 tenants",
         "journey_scale", journey_scale.LARGE, journey_scale.DEFAULT, journey.PEER, 2.2),
    Goal("scale-one", "the same with `--processes 1`",
         "journey_scale", journey_scale.LARGE, journey_scale.ONE, journey.PEER, 1.0),
    Goal("volume-many", "appends to 2,000 stores, emulated cloud volume: ratio to UmaDB",
         "volume", volume.case_name(volume.MANY, volume.EMULATED), volume.OURS, volume.UMADB, 1.3),
    Goal("tenants-append", "appends to 2,000 stores of a server: ratio to 50 stores", "tenants",
         tenants.case_name(tenants.SERVER, tenants.APPEND), tenants.MANY, tenants.FEW, 0.5),
    Goal("tenants-memory", "memory of that server (MB)",
         "tenants", tenants.case_name(tenants.SERVER, tenants.MEMORY), tenants.MANY, None, 1200),
    Goal("single-apsw", "one embedded writer: ratio to bare SQLite (apsw)",
         "single_writer", "1 event", "pyesdb", "apsw", 0.8),
    Goal("backup-many", "appends to 2,000 stores with continuous backup: ratio to no backup",
         "continuous_backup", continuous_backup.APPENDS[tenants.MANY],
         continuous_backup.WITH, continuous_backup.WITHOUT, 0.9),
    Goal("node-killed", "slowest append when a node is killed (ms)",
         "failover", failover.KILLED, failover.FEW, None, 10_000),
]  # fmt: skip


def _judge(goal: Goal, result: Result) -> Verdict:
    case = result.case(goal.case)
    ours = case.samples[goal.ours]
    value = results.ratio(ours, case.samples[goal.theirs]) if goal.theirs else median(ours)
    return Verdict(goal, value, case.is_rate)


def verdicts(rows: dict[str, Result]) -> list[Verdict]:
    """The goals of these rows."""
    return [_judge(goal, rows[goal.row]) for goal in GOALS if goal.row in rows]
