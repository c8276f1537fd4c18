"""The journey into one table in PostgreSQL, with `owns`, beside the latest release with `reset`.

    python -m benchmarks.owned_journey [--tenants 2000] [--rounds 5] [--seconds 10]

Both applications run at the same time, and take turns. The table has a column for the tenant. A
figure is the median of the rounds. On a busy machine, only the CPU times can be compared. The
start includes one command for each tenant. An inexact read model fails the run. Linux only.

Writes its figures to build/bench/owned_journey.md.
"""

import argparse
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.measuring import releases
from benchmarks.measuring.callers import turns
from benchmarks.measuring.rounds import Case
from benchmarks.measuring.sides import Missing
from benchmarks.reporting.unpublished import write_table
from benchmarks.rows.worker import journey_sides as sides
from benchmarks.rows.worker.journey import started

THEN, NOW = "released, reset", "now, owns"

Figures = dict[str, float]


def _measure_start(application: sides.Application, tenants: int) -> Figures:
    used_s = application.cpu_s()[sides.WORKER]
    return {"the worker's start: CPU time for a tenant (us)": 1e6 * sum(used_s.values()) / tenants}


def _summarize(rounds: list[sides.Round]) -> Figures:
    figures = {"events/s": median(costs.rate for costs in rounds)}
    for role in sides.CALLERS, sides.SERVER, sides.WORKER, sides.READ_MODEL:
        title = f"CPU time for an event: {role} (us)"
        figures[title] = median(costs.cpu_us[role] for costs in rounds)
    total_us = median(sum(costs.cpu_us.values()) for costs in rounds)
    figures["events for a second of CPU time, in all"] = 1e6 / total_us
    return figures


def run(folder: Path, tenants: int, rounds: int, seconds: float) -> Iterator[list[str]]:
    """Yield the rows of the table. Raises Missing."""
    deploy = partial(sides.Deployment, tenants, has_postgres=True, keeps_idle_files=True)
    deployments = {
        THEN: deploy(releases.extract(releases.LATEST, folder / "release"), removal="reset"),
        NOW: deploy(releases.CURRENT, removal="owns"),
    }
    starters = {
        who: partial(sides.ours, folder / deployment.removal, deployment)
        for who, deployment in deployments.items()
    }
    case = Case("journey", "events/s")
    measured: dict[str, list[sides.Round]] = {THEN: [], NOW: []}
    with started(case, dict(starters)) as running:
        for reason in case.absent.values():
            raise Missing(reason)
        starts = {who: _measure_start(running[who], tenants) for who in running}
        for number, who in turns([THEN, NOW], rounds):
            costs = running[who].measure(seconds)
            if number >= 0:
                measured[who].append(costs)
    then, now = (_summarize(measured[who]) | starts[who] for who in (THEN, NOW))
    for title in then:
        yield [
            title,
            f"{then[title]:,.0f}",
            f"{now[title]:,.0f}",
            f"{now[title] / then[title]:.2f}",
        ]


def main() -> None:
    """Measure, and print and save the figures."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.owned_journey", description=__doc__)
    parser.add_argument("--tenants", type=int, default=2000, help="default: 2000")
    parser.add_argument("--rounds", type=int, default=5, help="default: 5")
    parser.add_argument("--seconds", type=float, default=10, help="of a round; default: 10")
    options = parser.parse_args()
    if not (options.tenants > 0 and options.rounds > 0 and options.seconds > 0):
        parser.error("--tenants, --rounds and --seconds must be more than 0")
    with tempfile.TemporaryDirectory(prefix="bench-") as scratch:
        Path(scratch).chmod(0o711)  # PostgreSQL may run as another user
        rows = run(Path(scratch), options.tenants, options.rounds, options.seconds)
        write_table("owned_journey", [f"{options.tenants:,} tenants", THEN, NOW, "ratio"], rows)


if __name__ == "__main__":
    main()
