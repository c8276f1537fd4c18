"""A restore of many tenants from a slow S3 server, by the working tree and by release 0.2.0.

    .venv/bin/python -m benchmarks.continuous_backup_tenants

Release 0.2.0 writes the bucket: each tenant appends once an hour for a week, and each hour ends
with a fold. The server answers every request after 25 ms. The release restores one tenant after the
other and mostly waits, so it is stopped after `--sample` tenants. Both rates include the start.

Writes results/continuous_backup_tenants.json, and exits with 1 if the goal is missed.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from benchmarks.measuring.releases import CURRENT, ROOT, extract
from benchmarks.measuring.rounds import Case
from benchmarks.reporting import machine, results
from benchmarks.reporting.results import Result

RELEASE, NOW, THEN = "c22b414e", "pyesdb", "pyesdb 0.2.0"
DELAY_S, FACTOR = 0.025, 15
_UNITS = {
    "restored tenants": "stores",
    "restore": "stores/s",
    "requests for each tenant": "requests",
    "peak memory": "MB",
    "longest wait for progress": "ms",
}


def _run_step(source: Path, *arguments: object) -> Any:
    """Run `steps` with the package in `source`."""
    module = "benchmarks.continuous_backup_tenants.steps"
    environment = {name: text for name, text in os.environ.items() if not name.startswith("AWS_")}
    keys = dict.fromkeys(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), "dummy")
    output = subprocess.check_output(
        [sys.executable, "-m", module, *map(str, arguments)],
        cwd=ROOT,
        env=environment | keys | {"PYTHONPATH": str(source), "NO_PROXY": "127.0.0.1"},
    )
    return json.loads(output)


@contextmanager
def _slow_server(folder: Path, requests: list[int]) -> Generator[str]:
    """Serve a bucket, and yield its URL. At the end, add its number of requests to `requests`."""
    command = [
        sys.executable,
        "-m",
        "benchmarks.continuous_backup_tenants.slow_s3",
        str(folder),
        str(DELAY_S),
    ]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as s3:
        assert s3.stdout is not None
        yield f"s3://bucket?endpoint=http://127.0.0.1:{int(s3.stdout.readline())}&region=us-east-1"
        requests.append(int(s3.communicate()[0]))


def measure(scratch: Path, bucket: Path, tenants: int, hours: int, sample: int) -> list[Case]:
    """Fill `bucket` unless it exists, and restore it with both source trees."""
    released = extract(RELEASE, scratch)
    if not bucket.exists():
        _run_step(released, "fill", scratch / "lost", bucket.as_uri(), tenants, hours)
    cases = [Case(name, unit) for name, unit in _UNITS.items()]
    for who, source, count in (THEN, released, sample), (NOW, CURRENT, tenants):
        requests: list[int] = []
        with _slow_server(bucket, requests) as url:
            seconds, *others = _run_step(source, "restore", scratch / who, url, count, hours)
        figures = count, count / seconds, requests[0] / count, *others
        for case, figure in zip(cases, figures, strict=True):
            case.samples[who] = [figure]
    return cases


def main() -> int:
    """Measure, and print and save the figures."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.continuous_backup_tenants", description=__doc__
    )
    parser.add_argument("--tenants", type=int, default=200)
    parser.add_argument("--hours", type=int, default=168)
    parser.add_argument("--sample", type=int, default=3, help="tenants that the release restores")
    parser.add_argument("--bucket", type=Path, help="keeps the bucket for further runs")
    parser.add_argument("--out", type=Path, default=results.KEPT, help="a folder for the result")
    given = parser.parse_args()
    if not (1 <= given.sample <= given.tenants and given.hours >= 1):
        parser.error("--sample must be between 1 and --tenants, and --hours at least 1")
    if find_spec("obstore") is None:
        parser.error("obstore is not installed: use the environment of the tests, .venv")
    with tempfile.TemporaryDirectory(prefix="bench-") as folder:
        scratch = Path(folder).resolve()
        about, others = machine.describe(scratch), machine.ForeignCpuUsage()
        bucket = (given.bucket or scratch / "bucket").resolve()
        cases = measure(scratch, bucket, given.tenants, given.hours, given.sample)
        about["others_cores"] = others.cores()
    title = f"Restore of {given.tenants} tenants with {given.hours} hours, at 25 ms a request"
    run = "full", results.now(), 1, given.tenants * given.hours, about, machine.versions()
    results.save(Result("continuous_backup_tenants", title, *run, cases), given.out)
    print(f"{title}\n{'':<28}{THEN:>14}{NOW:>14}")
    for case in cases:
        (then,), (now,) = case.samples[THEN], case.samples[NOW]
        print(f"{case.name:<28}{then:>14,.2f}{now:>14,.2f}  {case.unit}")
    ratio = results.ratio(cases[1].samples[NOW], cases[1].samples[THEN])
    print(f"ratio {ratio:.1f}, goal >= {FACTOR}: {'met' if ratio >= FACTOR else 'MISSED'}")
    return 0 if ratio >= FACTOR else 1


if __name__ == "__main__":
    sys.exit(main())
