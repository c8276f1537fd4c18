"""The journey of the working tree beside an earlier commit's, or both idle workers.

    python -m benchmarks.against_journey COMMIT [--postgres] [--idle SECONDS]

Prints a line for each figure, and exits with 1 if a requirement is missed.
"""

import argparse
import sys
import tempfile
import time
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

from benchmarks.against.bounds import NOW, THEN, Bounds, verdict
from benchmarks.measuring import prepared
from benchmarks.measuring.releases import CURRENT, extract
from benchmarks.measuring.rounds import Case
from benchmarks.rows.worker import journey_sides as sides
from benchmarks.rows.worker.journey import Sizes, started

RATE_MIN = 0.95


def _compare_idle(running: dict[str, sides.Application], seconds: float) -> bool:
    time.sleep(Sizes().idle_after_s + 15)  # until the last read model has closed
    before = {who: app.cpu_s() for who, app in running.items()}
    time.sleep(seconds)
    used_ms = {
        who: 1000 * sum(app.cpu_s(before[who])[sides.WORKER].values())
        for who, app in running.items()
    }
    print(f"idle worker: {used_ms[THEN]:.1f} -> {used_ms[NOW]:.1f} ms of CPU in {seconds:g} s")
    return used_ms[NOW] <= used_ms[THEN]


def main() -> int:
    """Run both source trees at the same time, and load them in turns."""
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}.against_journey")
    parser.add_argument("commit")
    parser.add_argument("--postgres", action="store_true", help="one read model for all tenants")
    parser.add_argument("--tenants", type=int, default=Sizes().tenants)
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--seconds", type=float, default=2.0, help="of a round")
    parser.add_argument("--idle", type=float, metavar="SECONDS", help="instead of the rates")
    parser.add_argument("--prepared", type=Path, help="copy the stores from this folder's cache")
    options = parser.parse_args()
    if options.rounds < 2 or not min(options.tenants, options.seconds) > 0:
        parser.error("--rounds must be at least 2, --tenants and --seconds more than 0")
    with tempfile.TemporaryDirectory(prefix="bench-") as name:
        folder = Path(name).resolve()
        folder.chmod(0o755)  # PostgreSQL may run as another user

        def start(who: str) -> AbstractContextManager[sides.Application]:
            deployment = sides.Deployment(
                options.tenants,
                CURRENT if who == NOW else extract(options.commit, folder),
                has_postgres=options.postgres,
                keeps_idle_files=not options.idle,
            )
            if options.prepared:
                prepared.copy_tenants(options.prepared, options.tenants, folder / who)
            return sides.ours(folder / who, deployment)

        rates = Case("journey", "events/s")
        with started(rates, {who: partial(start, who) for who in (NOW, THEN)}) as running:
            if rates.absent:
                raise SystemExit("\n".join(rates.absent.values()))
            if options.idle:
                return 0 if _compare_idle(running, options.idle) else 1
            costs = sides.compare(rates, running, options.rounds, options.seconds)
            line, is_met = verdict(rates, Bounds(RATE_MIN))
            print(line, *(verdict(cost, Bounds())[0] for cost in costs), sep="\n", flush=True)
        return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
