"""`pyesdb demo --cluster`: the flights in three nodes, one of which is killed half-way.

The nodes are local processes, each with its own directory. The demo kills the node that the loaders
are connected to, and its log server too, as a power failure would.
"""

import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pyesdb
from pyesdb.cli import exits
from pyesdb.cli.demo import loaders, source
from pyesdb.cli.demo.report import Reporter, Step, to_last_step
from pyesdb.cli.demo.shared import DemoRun, Stopwatch, claim_directory, count_source, demo_directory
from pyesdb.cli.demo.source import store_id
from pyesdb.cli.options.settings import current
from pyesdb.cluster.dev import LocalCluster, LocalNode
from pyesdb.cluster.nats.process import find_program
from pyesdb.operations.cluster import copies

DAYS = 7
"""One append holds a week of flights. Appends are costly here: two nodes sync and three apply each
of them, all on one machine.
"""
TIMEOUT_S = 60.0
"""Appends wait for new leaders, which takes longer on a busy machine."""
CATCH_UP_TIMEOUT_S = 120.0
"""How long the restarted node may take to catch up."""


@dataclass
class NodeOutage:
    """Kills the first node when half of the events are stored, and starts it again later."""

    cluster: LocalCluster
    half: int
    killed_at: int | None = None
    again_at: int | None = None
    pause: float = 0.0
    """The longest gap between two appends, which is the time that the failover takes."""
    _last_append_time: float = field(default_factory=time.monotonic)

    def at(self, stored: int) -> None:
        """Record the progress after an append, and kill or restart the node when that is due."""
        now = time.monotonic()
        if self.killed_at is not None:
            self.pause = max(self.pause, now - self._last_append_time)
        self._last_append_time = now
        if self.killed_at is None:
            if stored >= self.half:
                self.killed_at = stored
                self.cluster.kill(self.node)
        elif self.again_at is None and stored >= self.half * 1.3:
            self.restart(stored)

    @property
    def node(self) -> LocalNode:
        """The node that is killed."""
        return self.cluster.nodes[0]

    def restart(self, stored: int) -> None:
        """Start the node without waiting until it is ready."""
        self.again_at = stored
        self.cluster.restart(self.node)


def run_demo(path: Path | None, *, year: bool, keep: bool) -> int:
    """Run the demo of a cluster. Returns the exit code."""
    find_program()  # before any file is made
    dataset = source.choose_source(path, year=year)
    settings = current()
    reporter = Reporter(as_json=settings.json)
    watch = Stopwatch()
    expected = count_source(dataset.path)
    with demo_directory(settings.data, keep=keep) as data:
        cluster = LocalCluster(data)
        reporter.say(f"PyESDB demo: {expected.flights:,} {dataset.title}, in three nodes", "bold")
        reporter.say(f"in {data}")
        try:
            starting = Stopwatch()
            cluster.start()
            seconds = starting.seconds
            # otherwise the restarted node might answer while it still lags
            with pyesdb.open(f"{cluster.url}?consistency=linearizable", timeout=TIMEOUT_S) as db:
                again = claim_directory(db, dataset)
                airlines = {code: code for code in expected.types} | source.read_airline_names()
                run = DemoRun(db, data, dataset, expected, airlines, reporter, data, again)
                mismatches = reporter.steps(_run_steps(run, cluster, seconds))
        finally:
            cluster.stop()
    kept_dir = data if settings.data or keep else None
    figure = (
        f"{mismatches} steps found a MISMATCH" if mismatches else "all steps agree with the csv"
    )
    call = f"pyesdb cluster dev --data {kept_dir or 'DIR'}"
    lines = ["start the nodes, kill some of them, and check: pyesdb cluster status --url ADDRESS"]
    reporter.step(5, to_last_step(figure, call, lines, watch.seconds, mismatches, kept_dir))
    return exits.FAILED if mismatches else exits.OK


def _run_steps(run: DemoRun, cluster: LocalCluster, seconds: float) -> Iterator[Step]:
    yield _create_stores(run, cluster, seconds)
    yield _load(run, cluster)
    yield _compare_nodes(run, cluster)
    yield _count_on_killed_node(run, cluster)


def _create_stores(run: DemoRun, cluster: LocalCluster, seconds: float) -> Step:
    watch = Stopwatch()
    for carrier, name in run.airlines.items():
        run.db.create_store(store_id(carrier), exist_ok=True, description=name, timeout=TIMEOUT_S)
    stores = len(run.airlines)
    return Step(
        "Start three nodes, and create an event store for each airline",
        f"3 nodes in {seconds:.2f} s, {stores} stores in {watch.seconds:.2f} s",
        "pyesdb cluster dev --data DIR",
        [f"node {node.name}  {node.url}  process {node.process.pid}" for node in cluster.nodes],
        {"nodes": len(cluster.nodes), "stores": stores, "seconds": seconds},
    )


def _load(run: DemoRun, cluster: LocalCluster) -> Step:
    """Load everything through the node that is killed half-way."""
    before = run.stored_count()
    remaining = run.expected.events - before
    outage = NodeOutage(cluster, remaining // 2)
    name = outage.node.name
    watch = Stopwatch()
    with run.reporter.progress(remaining) as show_progress:

        def report(stored: int) -> None:
            show_progress(stored)
            outage.at(stored)

        loaders.load_to_the_end(cluster.url, run.source.path, report, "--days", str(DAYS))
    figure = watch.rate(remaining, "events")
    if outage.again_at is None:  # a small load ends before the restart is due
        outage.restart(remaining)
    cluster.wait_until_ready()
    after = run.stored_count()
    mismatch = (
        "" if after == run.expected.events else f"stored {after:,} of {run.expected.events:,}"
    )
    return Step(
        "Load the flights, kill the node that receives them, start it again",
        figure,
        'pyesdb.open("pyesdb://HOST-A,HOST-B,HOST-C")',
        [
            *([f"{before:,} events from an earlier run are not stored again"] if before else []),
            f"node {name} and its log server killed with SIGKILL at {outage.killed_at:,} events",
            f"the loaders continued with the other nodes, after at most {outage.pause:.1f} s",
            f"node {name} started again at {outage.again_at:,} events",
            "an append_many per airline and week, each answered after fsync on two of three nodes",
        ],
        {
            "events": remaining,
            "seconds": watch.seconds,
            "killed_at": outage.killed_at,
            "again_at": outage.again_at,
            "pause": outage.pause,
            "total": after,
        },
        mismatch,
    )


def _compare_nodes(run: DemoRun, cluster: LocalCluster) -> Step:
    """Wait until all nodes have all entries, and compare their chains."""
    watch = Stopwatch()
    while True:
        by_node = {node.name: _read_chains(node) for node in cluster.nodes}
        equal = len({tuple(sorted(chains.items())) for chains in by_node.values()}) == 1
        if equal or watch.seconds > CATCH_UP_TIMEOUT_S:
            break
        time.sleep(0.1)
    sample = [store_id(carrier) for carrier in run.airline_codes][:5]
    names = [node.name for node in cluster.nodes]
    missing = 0, "none"
    lines = [f"{'':12}{'entries':>9}" + "".join(f"{f'chain on {name}':>19}" for name in names)]
    for store in sample:
        cells = [by_node[name].get(store, missing) for name in names]
        chains = "".join(f"{chain[:16]:>19}" for _, chain in cells)
        lines.append(f"{store:12}{cells[0][0]:>9,}{chains}")
    stores = len(by_node[names[0]])
    return Step(
        "Compare the nodes: a chain is a hash over everything that a store has applied",
        f"{stores} stores on {len(names)} nodes, equal after {watch.seconds:.2f} s",
        "pyesdb cluster status --url pyesdb://HOST-A",
        [*lines, f"... and {stores - len(sample)} more"],
        {"stores": stores, "equal": equal, "seconds": watch.seconds},
        "" if equal else "the nodes do not have the same entries",
    )


def _read_chains(node: LocalNode) -> dict[str, tuple[int, str]]:
    """Return the last entry and the chain of each store on one node."""
    with pyesdb.open(node.url, read_only=True) as db:
        return {copy.store_id: (copy.entry, copy.chain) for copy in copies(db)}


def _count_on_killed_node(run: DemoRun, cluster: LocalCluster) -> Step:
    """Read everything back from the node that was killed."""
    watch = Stopwatch()
    node = cluster.nodes[0]
    types: dict[str, Counter[str]] = {}
    with pyesdb.open(node.url, read_only=True) as db:
        for carrier in run.airline_codes:
            events = db.store(store_id(carrier)).read_all()
            types[carrier] = Counter(event.type for event in events)
    total = sum(types.values(), Counter[str]())
    differing = [
        carrier for carrier in run.airline_codes if types[carrier] != run.expected.types[carrier]
    ]
    return Step(
        f"Read everything back from node {node.name}, which was killed",
        watch.rate(total.total(), "events"),
        "for event in store.read_all(): ...",
        [
            ", ".join(f"{count:,} {kind.removeprefix('Flight').lower()}" for kind, count in
                      total.most_common()),
            f"equal to an independent count of the csv, for each of {len(types)} airlines",
        ] if not differing else [],
        {"events": total.total(), "airlines": {code: dict(tally) for code, tally in types.items()}},
        f"other events than in the csv: {', '.join(differing)}" if differing else "",
    )  # fmt: skip
