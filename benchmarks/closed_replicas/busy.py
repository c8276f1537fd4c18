"""The rows in which 64 tasks keep more tenants busy than a node can keep open.

The sides take turns. A turn's costs are counted until its acks are stored, and the bucket has its
changes. After the last turn the followers catch up, and that counts too. No stream is retired by
age meanwhile, which favours the release.
"""

import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from benchmarks.closed_replicas.figures import Figure, Run
from benchmarks.closed_replicas.sides import (
    COMMANDS,
    RELEASE,
    TREE,
    Costs,
    Setup,
    Side,
    order_of,
    pids_of,
    start,
)
from benchmarks.contestants.nodes import fetch_page, report
from benchmarks.measuring.processes import memory
from pyesdb.cluster.dev import LocalNode

TENANTS, DESCRIPTORS = 600, 1200
MANY_TENANTS, MANY_DESCRIPTORS = 10_000, 20_000
_RELEASE_SHARE = 4
"""In `scale`, the release runs a command for only one in so many tenants. It opens three replicas
for each command, and leaves nothing to catch up, so whole passes would only take longer."""
_ANSWER_MAX_S = 10


@dataclass
class Load:
    """The commands of one side so far."""

    commands: int = 0
    busy_s: float = 0.0
    """The time until they were projected, plus the time of the catch-up."""
    costs: Costs = field(default_factory=Costs)

    @property
    def cpu_ms(self) -> float:
        """The CPU time of a command."""
        return 1000 * self.costs.cpu_s / self.commands


def _take_turns(
    sides: Mapping[str, Side], request: str, commands: Mapping[str, int], rounds: int
) -> dict[str, Load]:
    loads = {name: Load() for name in sides}
    for number in range(rounds):
        for name in order_of(list(sides), number):
            load = loads[name]
            count = max(1, (commands[name] - load.commands) // (rounds - number))
            with sides[name].counting(load.costs):
                load.busy_s += sides[name].ask(request, count)
                sides[name].finish()
            load.commands += count
            report(
                f"{name}: {load.commands:,} commands, {load.commands / load.busy_s:.1f} a second, "
                f"each {load.cpu_ms:.1f} ms, {load.costs.opens / load.commands:.2f} opens"
            )
    return loads


def _catch_up(side: Side, load: Load) -> None:
    with side.counting(load.costs):
        began = time.perf_counter()
        replicas = side.catch_up()
        load.busy_s += time.perf_counter() - began
        if replicas:
            side.wait_until_idle()
    report(f"{side.folder.name}: {load.cpu_ms:.1f} ms with the catch-up of {replicas:,} replicas")


def _run_at_random(sides: Mapping[str, Side], rounds: int) -> dict[str, Load]:
    commands = {name: COMMANDS * side.setup.tenants for name, side in sides.items()}
    loads = _take_turns(sides, "at_random", commands, rounds)
    for name, side in sides.items():
        _catch_up(side, loads[name])
    return loads


def _plan(run: Run, tenants: int, descriptors: int) -> dict[str, Setup]:
    return {
        name: Setup(source, run.tenants or tenants, run.descriptors or descriptors)
        for name, source in run.sources.items()
    }


def _count_per_command(loads: Mapping[str, Load]) -> tuple[list[float], list[float]]:
    """The opens and the syncs of a command, each of the release and of the tree."""
    pair = loads[RELEASE], loads[TREE]
    opens = [load.costs.opens / load.commands for load in pair]
    syncs = [load.costs.syncs / load.commands for load in pair]
    if not opens[0] or not syncs[0]:
        raise ValueError("the release has opened or synced no replica: use fewer descriptors")
    return opens, syncs


def measure_random(run: Run) -> Iterator[Figure]:
    """The rows `random` and `open`. For `open`, two more sides keep all stores open."""
    setups = _plan(run, TENANTS, DESCRIPTORS)
    if "open" in run.rows:
        setups |= {f"{name}-open": replace(setups[name], descriptors=None) for name in run.sources}
    with start(setups) as sides:
        loads = _run_at_random(sides, run.rounds)
        cpu_ms = {name: load.cpu_ms for name, load in loads.items()}
        title = f"{setups[TREE].tenants:,} random tenants: CPU ms of an event"
        yield Figure(title, cpu_ms[RELEASE], cpu_ms[TREE], 0.6, 0.3, is_ratio=True)
        opens, syncs = _count_per_command(loads)
        yield Figure("  opens of a command, on all nodes", opens[0], opens[1], 0.5, 0.2)
        yield Figure("  syncs of a command, without the log servers", syncs[0], syncs[1], 2, 1)
        if "open" in run.rows:
            release_ms = cpu_ms[f"{RELEASE}-open"]
            tree_ms = cpu_ms[f"{TREE}-open"]
            yield Figure("  CPU ms with all stores open", release_ms, tree_ms)
            title = "  CPU time against all stores open"
            yield Figure(title, cpu_ms[RELEASE] / release_ms, cpu_ms[TREE] / tree_ms, 1.5, 1)


def measure_backup(run: Run) -> Iterator[Figure]:
    """The row `backup`: like `random`, with continuous backup to a directory."""
    plain = _plan(run, TENANTS, DESCRIPTORS)
    setups = {name: replace(setup, has_backup=True) for name, setup in plain.items()}
    with start(setups) as sides:
        loads = _run_at_random(sides, run.rounds)
        title = f"{setups[TREE].tenants:,} random tenants, with backup_to: CPU ms of an event"
        yield Figure(title, loads[RELEASE].cpu_ms, loads[TREE].cpu_ms, 0.6, 0.3, is_ratio=True)
        opens, syncs = _count_per_command(loads)
        yield Figure("  opens of a command, on all nodes", opens[0], opens[1])
        yield Figure("  syncs of a command, without the log servers", syncs[0], syncs[1])


def _ask_status(side: Side) -> Costs:
    command = [sys.executable, "-m", "pyesdb.cli", "cluster", "status", "--url", side.url]
    with side.counting(Costs()) as costs:
        done = subprocess.run(
            command, env=side.environment, capture_output=True, text=True, check=False
        )
    if done.returncode:
        problem = f"{side.folder.name}: the status fails: {(done.stdout + done.stderr)[-500:]}"
        if side.folder.name != RELEASE:
            raise RuntimeError(problem)
        report(problem)
    return costs


def _ask_metrics(side: Side, node: LocalNode) -> Costs:
    with side.counting(Costs()) as costs:
        if not fetch_page(node, "/metrics"):
            raise RuntimeError(f"node {node.name} has no metrics")
    return costs


def _inspect(sides: Mapping[str, Side]) -> Iterator[Figure]:
    """Measure what an operator asks for. The nodes' own opens meanwhile count too."""
    release = sides[RELEASE]
    tree = sides[TREE]
    yield Figure(
        "  replicas with waiting entries", *(len(s.list_waiting()) for s in (release, tree))
    )
    yield Figure("  open replicas", release.count_open_replicas(), tree.count_open_replicas())
    for old, new in zip(release.cluster.nodes, tree.cluster.nodes, strict=True):
        yield Figure(f"  MB of node {new.name}", memory(old.process.pid), memory(new.process.pid))
        old_mb, new_mb = (sum(map(memory, pids_of(node)[1:])) for node in (old, new))
        yield Figure("    MB of its log server", old_mb, new_mb)
    answers = {
        "cluster status": [[_ask_status(side)] for side in (release, tree)],
        "/metrics of each node": [
            list(map(partial(_ask_metrics, side), side.cluster.nodes)) for side in (release, tree)
        ],
    }
    for title, both in answers.items():
        seconds = [max(costs.elapsed_s for costs in calls) for calls in both]
        opens = [sum(costs.opens for costs in calls) for calls in both]
        yield Figure(f"  {title}: seconds", seconds[0], seconds[1], _ANSWER_MAX_S)
        yield Figure("    opened replicas", opens[0], opens[1], 0)


def measure_scale(run: Run) -> Iterator[Figure]:
    """The row `scale`. The status and the metrics are requested while the entries still wait."""
    setups = _plan(run, MANY_TENANTS, MANY_DESCRIPTORS)
    tenants = setups[TREE].tenants
    commands = {RELEASE: tenants // _RELEASE_SHARE, TREE: COMMANDS * tenants}
    with start(setups) as sides:
        loads = _take_turns(sides, "in_turn", commands, run.rounds)
        rates = [loads[name].commands / loads[name].busy_s for name in (RELEASE, TREE)]
        yield Figure(f"{tenants:,} tenants in turn: commands/s before the catch-up", *rates[:2])
        yield from _inspect(sides)
        for name, side in sides.items():
            _catch_up(side, loads[name])
        rates = [loads[name].commands / loads[name].busy_s for name in (RELEASE, TREE)]
        title = "  commands/s with the catch-up"
        yield Figure(title, rates[0], rates[1], 2, 5, is_ratio=True, is_rate=True)
        yield Figure(
            "  CPU ms of an event", loads[RELEASE].cpu_ms, loads[TREE].cpu_ms, is_ratio=True
        )
