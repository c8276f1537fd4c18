"""What many mostly idle tenants cost a server and its worker, beside the latest release.

    python -m benchmarks.idle_tenants [--tenants 10000]

Each release creates its own tenants, with one event each, beside a worker with a consumer and a
projection into one SQLite file. The releases run one after the other, once. A missing or doubled
row fails the run. Linux only.

CPU times are the server's. It counts as idle once it has closed the unused stores.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

from benchmarks.measuring import releases
from benchmarks.measuring.processes import processor
from benchmarks.rows.tenants.tenants import limit_of_descriptors
from benchmarks.rows.worker.idle_tenants_side import Side
from pyesdb.engine.node.statistics import BUDGET_S

SCRAPE_S, PROBE_S, _WARM_UPS_MAX = 15.0, 0.5, 60

Figures = Iterator[tuple[str, float]]
"""The title and the value of each figure."""


def _create(side: Side, count: int) -> float:
    """Create tenants, and return the CPU time of the server and the worker for one (ms)."""
    pids, stream = (side.server.pid, side.worker.pid), ""
    before_s = sum(map(processor, pids))
    for _ in range(count):
        side.db.create_store(f"tenant-{side.tenants}")
        stream = side.place_order(side.tenants)
        side.tenants += 1
    side.wait_for_rows(stream)
    side.wait_for_worker()
    return 1000 * (sum(map(processor, pids)) - before_s) / count


def _measure_creation(side: Side, tenants: int) -> Figures:
    tenth = tenants // 10
    _create(side, 1)  # pays for the imports
    first_ms, _, last_ms = (_create(side, n) for n in (tenth, tenants - 2 * tenth - 1, tenth))
    yield "a new tenant in the first tenth: CPU time with the worker's (ms)", first_ms
    yield "a new tenant in the last tenth: CPU time with the worker's (ms)", last_ms
    yield "the last tenth against the first", last_ms / first_ms


def _measure_idle(side: Side, scrapes: int) -> Figures:
    side.wait_until_closed()
    for _ in range(_WARM_UPS_MAX):  # until a scrape has had the time to read all changed stores
        began = time.monotonic()
        side.scrape()
        if time.monotonic() - began < BUDGET_S:
            break
    began, before_s = time.monotonic(), processor(side.server.pid)
    for number in range(1, scrapes + 1):
        side.scrape()
        time.sleep(max(0.0, began + number * SCRAPE_S - time.monotonic()))
    share = (processor(side.server.pid) - before_s) / (time.monotonic() - began)
    yield f"idle, with a worker and a scrape every {SCRAPE_S:g} s (% of a core)", 100 * share


def _measure_start(side: Side, title: str) -> Figures:
    side.take_opened()
    calls, before_s = side.count_calls(), processor(side.server.pid)
    with side.working():
        side.wait_for_worker()
        yield f"{title}: CPU time (s)", processor(side.server.pid) - before_s
        yield f"{title}: calls", side.count_calls() - calls - 1
        yield f"{title}: opened stores", side.take_opened()


def _measure_status(side: Side) -> Figures:
    side.take_opened()
    before_s = processor(side.server.pid)
    side.run_status()
    yield "`pyesdb work --status`: CPU time (s)", processor(side.server.pid) - before_s
    yield "`pyesdb work --status`: opened stores", side.take_opened()


def _measure_delay(side: Side, projections: int) -> float:
    """Start the worker, and send commands until it is idle. Return the longest wait for a row."""
    random, delays = Random(projections), list[float]()
    with side.working(projections):
        while not (delays and side.is_worker_idle()):
            began = time.monotonic()
            side.wait_for_rows(side.place_order(random.randrange(side.tenants)))
            delays.append(time.monotonic() - began)
            time.sleep(PROBE_S)
    return max(delays)


def measure(side: Side, tenants: int, scrapes: int) -> Figures:
    """Yield all figures of one release. Each restart of the server closes all stores."""
    with side.serving():
        with side.working():
            yield from _measure_creation(side, tenants)
            yield from _measure_idle(side, scrapes)
        yield from _measure_start(side, "a worker's start")
    yield "the server's stop: CPU time (s)", side.stop_cpu_s
    with side.serving():
        yield from _measure_start(side, "a worker's start after the server's restart")
    with side.serving():
        yield from _measure_status(side)
    with side.serving():
        yield "the longest wait for a row during a worker's start (s)", _measure_delay(side, 1)
        yield "the longest wait for a row beside a new projection (s)", _measure_delay(side, 2)
    side.check_rows()


def _format(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def render(figures: dict[str, dict[str, float]], tenants: int) -> str:
    """Return the table of each release's figures."""
    rows = [[f"with {tenants:,} tenants", *figures], ["---"] * (1 + len(figures))]
    titles = next(iter(figures.values()))
    rows += [[title, *[_format(side[title]) for side in figures.values()]] for title in titles]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def main() -> int:
    """Measure, and print the figures."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.idle_tenants", description=__doc__)
    parser.add_argument("--tenants", type=int, default=10_000, help="default: 10000")
    parser.add_argument("--scrapes", type=int, default=8, help="of the idle server; default: 8")
    parser.add_argument("--alone", action="store_true", help="skip the latest release")
    arguments = parser.parse_args()
    if arguments.tenants < 10 or arguments.scrapes < 1:
        parser.error("at least 10 tenants and one scrape are needed")
    figures: dict[str, dict[str, float]] = {}
    with tempfile.TemporaryDirectory(prefix="bench-") as scratch, limit_of_descriptors() as limit:
        sources = {"PyESDB": releases.CURRENT}
        if not arguments.alone:
            sources["released"] = releases.extract(releases.LATEST, Path(scratch, "release"))
        for name, source in sources.items():
            side, figures[name] = Side(Path(scratch, name), source, limit), {}
            for title, value in measure(side, arguments.tenants, arguments.scrapes):
                figures[name][title] = value
                print(f"{name}: {title}: {_format(value)}", flush=True)
    print(render(figures, arguments.tenants))
    return 0


if __name__ == "__main__":
    sys.exit(main())
