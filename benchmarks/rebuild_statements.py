"""PyESDB's own statements for each tenant in an automatic rebuild, beside the latest release.

    python -m benchmarks.rebuild_statements [--tenants 20 200] [--list]

Each tenant has one event. A worker with a higher version starts, rebuilds all tenants, and ends.
PostgreSQL's log gives the count, which includes BEGIN, COMMIT and the worker's start. Statements
that are sent as one text count once. A row that was not rebuilt fails the run.

Writes its figures to build/bench/rebuild_statements.md.
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import pyesdb
from benchmarks.contestants.peers import postgres
from benchmarks.measuring import releases
from benchmarks.reporting.unpublished import write_table
from benchmarks.rows.worker import rebuild_side as side

_STATEMENT = re.compile(r"LOG:  (?:statement|execute [^:]+): (.*(?:\n\t.*)*)")
_LISTED_CHARACTERS = 110


def create_stores(data: Path, count: int) -> None:
    """Create the tenants."""
    with pyesdb.open(data, durability="os") as db:
        for number in range(count):
            db.create_store(f"{side.PREFIX}{number}").append("order", pyesdb.NewEvent(side.TYPE))


def count_statements(
    folder: Path, address: str, source: Path, way: str, tenants: int
) -> Counter[str]:
    """Deploy two versions, and count the statements of the second one by their beginning."""

    def deploy(target: str, version: int) -> None:
        arguments = str(folder / f"data-{tenants}"), target, way, str(version)
        environment = os.environ | {"PYTHONPATH": str(source)}
        command = [sys.executable, "-m", side.__name__, *arguments]
        subprocess.run(command, cwd=releases.ROOT, env=environment, check=True)

    with postgres.driver().connect(address, autocommit=True) as connection:
        connection.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        connection.execute(side.TABLE)
        deploy(address, 1)
        start = (folder / "log").stat().st_size
        deploy(f"{address}&options=-clog_statement%3Dall", 2)
        rebuilt = connection.execute("SELECT FROM orders WHERE version = 2").rowcount
    if rebuilt != tenants:
        raise RuntimeError(f"The worker has rebuilt {rebuilt} of {tenants} tenants.")
    texts: list[str] = _STATEMENT.findall((folder / "log").read_bytes()[start:].decode())
    if sum(text.startswith(f"{side.USER} INSERT") for text in texts) != tenants:
        raise RuntimeError("PostgreSQL's log does not have one INSERT for each tenant.")
    own = [text for text in texts if not text.startswith(side.USER)]
    return Counter(" ".join(text.split())[:_LISTED_CHARACTERS] for text in own)


def run(folder: Path, sizes: Sequence[int], *, lists_statements: bool) -> Iterator[list[str]]:
    """Yield the rows of the table."""
    released = releases.extract(releases.LATEST, folder / "release")
    sides = (released, side.RESET), (releases.CURRENT, side.RESET), (releases.CURRENT, side.OWNS)
    with postgres.cluster(folder) as cluster:
        address = f"postgresql://{postgres.USER}@/?host={cluster.host}"
        for tenants in sorted(set(sizes)):
            create_stores(folder / f"data-{tenants}", tenants)
            counts = [count_statements(folder, address, *pair, tenants) for pair in sides]
            if lists_statements:
                for text, count in counts[-1].most_common():
                    print(f"{count / tenants:6.2f}  {text}", file=sys.stderr)
            yield [f"{tenants:,}", *(f"{count.total() / tenants:.1f}" for count in counts)]


def main() -> None:
    """Measure, and print and save the figures."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.rebuild_statements", description=__doc__
    )
    parser.add_argument("--tenants", type=int, nargs="+", default=[20, 200], help="default: 20 200")
    parser.add_argument("--list", action="store_true", help="also list the statements with owns")
    options = parser.parse_args()
    if min(options.tenants) < 1:
        parser.error("--tenants must be at least 1")
    with tempfile.TemporaryDirectory(prefix="bench-") as scratch:
        Path(scratch).chmod(0o711)  # PostgreSQL may run as another user
        titles = "tenants", "released, reset", "now, reset", "now, owns"
        rows = run(Path(scratch), options.tenants, lists_statements=options.list)
        write_table("rebuild_statements", titles, rows)


if __name__ == "__main__":
    main()
