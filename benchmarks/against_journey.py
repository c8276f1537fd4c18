"""The journey of the working tree beside an earlier commit's, and then both idle workers.

    python -m benchmarks.against_journey COMMIT [--postgres]

Prints a line for each case, and exits with 1 if a goal is missed.
"""

import argparse
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks import journey_sides as sides
from benchmarks.against import NOW, THEN
from benchmarks.journey import Sizes
from benchmarks.releases import CURRENT, extract
from benchmarks.rounds import Case, alternate
from benchmarks.sides import Missing

RATE_MIN = 0.95


def _compare_rates(running: dict[str, sides.Application], rounds: int, seconds: float) -> bool:
    case = Case("journey", "events/s")

    def rate(application: sides.Application) -> float:
        application.warm_up()  # its worker closes read models while the other has its turn
        return application.rate(sides.JOURNEY, seconds)

    alternate(case, {who: partial(rate, app) for who, app in running.items()}, rounds)
    now, then = case.samples[NOW], case.samples[THEN]
    ratios = sorted(a / b for a, b in zip(now, then, strict=True))
    print(
        f"journey: {median(then):,.0f} -> {median(now):,.0f} events/s, ratio {median(ratios):.2f} "
        f"({ratios[0]:.2f} to {ratios[-1]:.2f}), goal >= {RATE_MIN}",
        flush=True,
    )
    return median(ratios) >= RATE_MIN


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
    parser.add_argument("--rounds", type=int, default=11)
    parser.add_argument("--seconds", type=float, default=3.0, help="of a round")
    parser.add_argument("--idle", type=float, default=60.0, help="seconds of the idle measurement")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="bench-") as name, ExitStack() as stack:
        folder = Path(name).resolve()
        folder.chmod(0o755)  # PostgreSQL may run as another user

        def start(who: str, source: Path) -> sides.Application:
            deployment = sides.Deployment(options.tenants, source, has_postgres=options.postgres)
            return stack.enter_context(sides.ours(folder / who, deployment))

        try:
            sources = {NOW: CURRENT, THEN: extract(options.commit, folder)}
            with ThreadPoolExecutor() as pool:
                running = dict(
                    zip(sources, pool.map(start, sources, sources.values()), strict=True)
                )
        except Missing as reason:
            raise SystemExit(str(reason)) from None
        is_fast = _compare_rates(running, options.rounds, options.seconds)
        for application in running.values():
            application.verify()
        return 0 if _compare_idle(running, options.idle) and is_fast else 1


if __name__ == "__main__":
    sys.exit(main())
