"""What a cluster costs whose stores close between their commands, beside the latest release.

    python -m benchmarks.closed_replicas
    python -m benchmarks.closed_replicas --row random --tenants 240 --descriptors 480

random    600 random tenants with 1,200 descriptors: CPU time, opens and syncs of a command
open      the same, and beside it a cluster that keeps all stores open
backup    like random, with continuous backup
reads     a default read of a closed store in a shared group
hourly    a tenant that writes once an hour; quiet.py says how an hour is shortened
writers   one writer, and 64 tasks, on an open store
election  a healthy store's append while sign-ups wait for the catalog's election
scale     10,000 tenants in turn with 20,000 descriptors: rate, memory, status and metrics

Each side runs the journey on three nodes of this machine. CPU times include the nodes and their log
servers, but not the callers and the worker. The tenants' figures include the followers' catch-up
after four commands for each tenant. A preloaded library counts opens and syncs (counter.c).
Each row ends with an exact audit of stores, replicas and rows. The command exits with 1 if a figure
misses its required value, or if a row or its audit fails.
"""

import argparse
import compileall
import shutil
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from benchmarks.closed_replicas import busy, quiet, small
from benchmarks.closed_replicas.figures import HEADING, Figure, Run, format_figure
from benchmarks.closed_replicas.sides import RELEASE, TREE
from benchmarks.contestants.nodes import report
from benchmarks.measuring.releases import CURRENT, LATEST, extract
from benchmarks.rows.tenants.tenants import limit_of_descriptors

GROUPS: dict[tuple[str, ...], Callable[[Run], Iterator[Figure]]] = {
    ("random", "open"): busy.measure_random,
    ("backup",): busy.measure_backup,
    ("reads", "hourly"): quiet.measure,
    ("writers", "election"): small.measure,
    ("scale",): busy.measure_scale,
}
"""The rows of a group share their clusters."""
ROWS = [row for group in GROUPS for row in group]


def measure(run: Run) -> int:
    """Measure the rows, print their table, and return the exit code."""
    figures: list[Figure] = []
    failures: list[str] = []
    for group, measure_group in GROUPS.items():
        rows = ", ".join(row for row in group if row in run.rows)
        if not rows:
            continue
        report(f"measuring {rows}")
        try:
            for figure in measure_group(run):
                figures.append(figure)
                report(format_figure(figure))
        except Exception as error:  # noqa: BLE001  (the other rows still run)
            traceback.print_exc()
            failures.append(f"FAILED: {rows}: {error}")
    print("", HEADING, *map(format_figure, figures), *failures, sep="\n")
    return int(bool(failures) or any(figure.is_missed for figure in figures))


def _prepare_sources(folder: Path, tree: Path) -> dict[str, Path]:
    """Copy both trees, so that edits do not reach a run. Compile them, so that no node does."""
    sources = {RELEASE: extract(LATEST, folder), TREE: shutil.copytree(tree, folder / TREE)}
    compileall.compile_dir(folder, quiet=1)
    return sources


def main(arguments: Sequence[str] | None = None) -> int:
    """Extract the release, and measure."""
    parser = argparse.ArgumentParser(
        "python -m benchmarks.closed_replicas",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--row", action="append", choices=ROWS, help="repeatable (all)")
    parser.add_argument("--tenants", type=int, help="instead of each row's number")
    parser.add_argument("--descriptors", type=int, help="of a node, instead of each row's limit")
    parser.add_argument("--rounds", type=int, default=Run.rounds, help="turns of each side (2)")
    parser.add_argument("--source", type=Path, default=CURRENT, help="the `src` of the tree")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="bench-") as folder, limit_of_descriptors():
        sources = _prepare_sources(Path(folder), options.source)
        rows = options.row or ROWS
        return measure(Run(rows, sources, options.tenants, options.descriptors, options.rounds))


if __name__ == "__main__":
    sys.exit(main())
