"""The rates of imports and exports, in the working tree and in the latest release.

    .venv/bin/python -m benchmarks.transfers [EVENTS] [TENANTS] [--tables | --sql]

Every fifth event belongs to one busy stream, and the others to short streams. Each side runs once,
in its own process. Linux only, because it reads /proc.
"""

import argparse
import csv
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path

import pyesdb
from benchmarks.measuring import releases
from pyesdb import transfer


def list_streams(count: int) -> Iterator[tuple[int, str]]:
    """Yield the number and the stream of each event."""
    return ((n, f"order-{n // 50}-{n % 10}" if n % 5 else "ledger") for n in range(1, count + 1))


def write_table(path: Path, count: int, tenants: int) -> Path:
    """Write the events as a table with versions. With 0 tenants, it has no column for them."""
    with path.open("w", encoding="utf-8", newline="") as file:
        writer, end = csv.writer(file), None if tenants else -1
        writer.writerow(["position", "stream", "version", "type", "data", "time", "tenant"][:end])
        for n, stream in list_streams(count):
            row = n, stream, n, "Placed", f'{{"total":{n}}}', "2021-03-04 12:00:00+00"
            writer.writerow([*row, n % (tenants or 1)][:end])
    return path


@contextmanager
def measure(what: str, count: int) -> Generator[None]:
    """Print the rate of a block, and the peak memory of this process so far."""
    began, cpu = time.perf_counter(), time.process_time()
    yield
    rate, cpu = count / (time.perf_counter() - began), (time.process_time() - cpu) / count
    peak = int(Path("/proc/self/status").read_text("utf-8").split("VmHWM:")[1].split()[0]) // 1000
    print(
        f"  {what:<30} {rate:9,.0f} events/s {cpu * 1e6:6.1f} us of own CPU {peak:5} MB", flush=True
    )


def measure_imports(db: pyesdb.Database, folder: Path, count: int, tenants: int) -> None:
    """Measure the imports, and the appends that they should approach."""
    with measure("batched appends", count):
        events = ((s, pyesdb.NewEvent("Placed", {"total": n})) for n, s in list_streams(count))
        while batch := [pyesdb.Append(*event) for event in islice(events, 2000)]:
            db.store().append_many(batch)
    with (path := folder / "events.jsonl").open("w", encoding="utf-8") as file:
        for n, stream in list_streams(count):
            print(json.dumps({"stream": stream, "type": "Placed", "data": {"total": n}}), file=file)
    with measure("import of JSON Lines", count):
        assert transfer.import_events(db.create_store("lines"), path).events == count
    measure_tables(db, folder, count, tenants)


def measure_tables(db: pyesdb.Database, folder: Path, count: int, tenants: int) -> None:
    """Import a table into one store, and into a store for each tenant."""
    path = write_table(folder / "one.csv", count, 0)
    with measure("import of CSV with versions", count):
        assert transfer.import_events(db.create_store("table"), path).events == count
    if hasattr(transfer, "import_tenants"):
        path = write_table(folder / "many.csv", count, tenants)
        with measure(f"the same into {tenants} stores", count):
            assert transfer.import_tenants(db, path, store_by="tenant", prefix="t-").events == count


def measure_sql(count: int) -> None:
    """Print the CPU time that the command `sql --prefix` needs for each small store."""
    with tempfile.TemporaryDirectory() as folder:
        with pyesdb.open(folder, durability="os") as db:
            for n in range(count):
                db.create_store(f"t-{n}").append("order-1", pyesdb.NewEvent("Placed"))
        words = "sql", "SELECT count(*) FROM events", "--prefix", "t-", "--csv", "--data", folder
        before = os.times()
        output = subprocess.check_output([sys.executable, "-m", "pyesdb", *words])
        after = os.times()
    assert output.count(b"\n") == count + 1
    cpu_s = after.children_user + after.children_system
    cpu_s -= before.children_user + before.children_system
    print(f"  sql --prefix in {count} stores: {cpu_s / count * 1e3:.1f} ms of CPU for each")


def run_side(count: int, tenants: int) -> None:
    """Measure the package that this process has imported."""
    with tempfile.TemporaryDirectory() as folder:
        with pyesdb.open(data := f"{folder}/data") as db:
            measure_imports(db, Path(folder), count, tenants)
        command = [sys.executable, "-m", "pyesdb", "serve", "--port", "0", "--json", "--data", data]
        os.environ["XDG_STATE_HOME"] = folder  # for the server and its client
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as server:
            try:
                assert server.stdout is not None
                with pyesdb.open(json.loads(server.stdout.readline())["url"]) as db:
                    db.store().stats()
                    with measure("read through a server", count):
                        assert sum(1 for _ in db.store().read_all()) == count
                    with measure("export through a server", count):
                        assert transfer.export_events(db.store(), os.devnull).events == count
            finally:
                server.terminate()


def compare_releases(call: str) -> None:
    """Run a call of a function of this module on both sides."""
    program = f"from benchmarks import transfers; transfers.{call}"
    with tempfile.TemporaryDirectory() as folder:
        released = releases.extract(releases.LATEST, Path(folder))
        for name, source in ("working tree", releases.CURRENT), (releases.LATEST, released):
            print(name, flush=True)
            variables = os.environ | {"PYTHONPATH": str(source)}
            subprocess.run(
                [sys.executable, "-c", program], cwd=releases.ROOT, env=variables, check=True
            )


def main() -> None:
    """Run what the command line asks for."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.transfers", description=__doc__)
    parser.add_argument("events", type=int, nargs="?", default=1_000_000)
    parser.add_argument("tenants", type=int, nargs="?", default=500)
    parser.add_argument("--tables", action="store_true", help="only the working tree's CSV imports")
    parser.add_argument("--sql", action="store_true", help="only one statement across the tenants")
    options = parser.parse_args()
    if options.tables:
        with tempfile.TemporaryDirectory() as folder, pyesdb.open(f"{folder}/data") as db:
            measure_tables(db, Path(folder), options.events, options.tenants)
    elif options.sql:
        compare_releases(f"measure_sql({options.tenants})")
    else:
        compare_releases(f"run_side({options.events}, {options.tenants})")


if __name__ == "__main__":
    main()
