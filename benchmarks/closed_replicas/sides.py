"""One side of a comparison: three nodes, the callers, a worker, and PostgreSQL for its rows."""

import os
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from pathlib import Path
from typing import override

import pyesdb
from benchmarks.closed_replicas import callers
from benchmarks.contestants.nodes import nodes, report, wait_until
from benchmarks.measuring.volume_emulator import build
from benchmarks.rows.worker.journey_sides import READ_MODEL, SERVER, WORK, Application
from pyesdb import operations
from pyesdb.api.sync.database import backend_of
from pyesdb.cluster.dev import LocalNode
from pyesdb.model.calls.administration import ListCopies
from pyesdb.model.calls.feeds import ACK_DELAY_MAX_S
from pyesdb.model.results import ClusterState
from pyesdb.operations.cluster import describe

RELEASE, TREE = "release", "tree"
COMMANDS = 4
"""The followers catch up after this many commands for each tenant."""
PATIENCE_S = 120
_CATCH_UP_STORES = 100
_CATCH_UPS_MAX = 5
_AUDIT_S = 60
_LOG_LINES = 20
_COUNTS = struct.Struct("2q")
"""`struct counts` of counter.c."""
_HERE = Path(__file__).parent


@dataclass(frozen=True)
class Setup:
    """What runs on a side."""

    source: Path
    tenants: int
    descriptors: int | None = None
    has_backup: bool = False
    settings: Mapping[str, str] = field(default_factory=dict[str, str])
    """They replace the settings that `Side` gives all nodes."""


@dataclass
class Costs:
    """What the three nodes have used. Only the CPU time includes their log servers."""

    cpu_s: float = 0.0
    opens: int = 0
    syncs: int = 0
    elapsed_s: float = 0.0


def prepare_counter(folder: Path) -> dict[str, str]:
    """Build counter.c, and return the variables with which a process is counted."""
    (folder / "counts").write_bytes(bytes(_COUNTS.size))
    library = build(folder, _HERE / "counter.c")
    return {"LD_PRELOAD": str(library), "COUNTER_FILE": str(folder / "counts")}


def read_counter(folder: Path) -> tuple[int, int]:
    """The opens of replicas and the syncs so far."""
    return _COUNTS.unpack((folder / "counts").read_bytes())


class Side(Application):
    """The running processes of a side. They end with `stack`."""

    def __init__(self, stack: ExitStack, folder: Path, setup: Setup) -> None:
        super().__init__(stack, folder)
        self.setup = setup
        self.environment |= {"PYTHONPATH": str(setup.source), "JOURNEY_WAIT_S": "0"}
        self.start_postgres(READ_MODEL)
        self.cluster = stack.enter_context(
            nodes(folder, setup.source, setup.descriptors, self._prepare_nodes())
        )
        self.url = self.cluster.url
        self.pids[SERVER] = lambda: [pid for node in self.cluster.nodes for pid in pids_of(node)]
        self.db = stack.enter_context(pyesdb.open(self.url, timeout=PATIENCE_S))

    def _prepare_nodes(self) -> list[str]:
        """Return the command that runs a node."""
        variables = {
            **prepare_counter(self.folder),
            "PYESDB_RAFT_GROUP": "shared",  # the default above 200 stores
            "PYESDB_IDLE_CLOSE_AFTER": "1d",  # or stores would close during another side's turn
            **self.setup.settings,
        }
        if self.setup.has_backup:
            (self.folder / "bucket").mkdir()
            variables["PYESDB_BACKUP_TO"] = (self.folder / "bucket").as_uri()
        launcher = sys.executable, "-P", str(_HERE / "node.py"), str(self.folder / "aged")
        return ["env", *(f"{name}={value}" for name, value in variables.items()), *launcher]

    @override
    def _start(self, command: Sequence[str]) -> subprocess.Popen[str]:
        # Linux divides the CPU among sessions. Each node has one, and would starve the callers.
        return super()._start(["setsid", *command])

    def ask(self, request: str, number: float = 0) -> float:
        """Send a request to `callers.main`, and return its answer."""
        return self._ask(request, number)

    def run_first_pass(self) -> None:
        """Create the stores, start the worker, and run one command for each tenant."""
        self.start_callers(callers.__name__, self.url, str(self.setup.tenants))
        report(f"{self.folder.name}: created {self.setup.tenants:,} stores")
        self.start_workers(1, [*WORK, self.url])
        seconds = self.ask("in_turn", self.setup.tenants)
        self.finish()
        self.catch_up()
        report(f"{self.folder.name}: first pass, {self.setup.tenants / seconds:.1f} commands/s")

    def _read_totals(self) -> Costs:
        opens, syncs = read_counter(self.folder)
        return Costs(sum(self.cpu_s()[SERVER].values()), opens, syncs, time.perf_counter())

    @contextmanager
    def counting(self, costs: Costs) -> Generator[Costs]:
        """Add the costs of a block to `costs`."""
        before = self._read_totals()
        yield costs
        after = self._read_totals()
        costs.cpu_s += after.cpu_s - before.cpu_s
        costs.opens += after.opens - before.opens
        costs.syncs += after.syncs - before.syncs
        costs.elapsed_s += after.elapsed_s - before.elapsed_s

    def finish(self) -> None:
        """Wait until the acks of the last commands are stored, and the nodes are idle."""
        time.sleep(ACK_DELAY_MAX_S)
        self.wait_until_idle()

    def wait_until_idle(self) -> None:
        """Wait until the nodes are idle, and the bucket has all changes."""
        self.settle(_AUDIT_S)
        if self.setup.has_backup:
            ended = time.monotonic()
            wait_until(lambda: self._has_shipped(ended), "the bucket has all changes")
            self.settle(_AUDIT_S)

    def _has_shipped(self, until: float) -> bool:
        age_s = time.monotonic() - until
        status = operations.backup_status(self.db)
        if status.error:
            if age_s < PATIENCE_S:  # the next round may succeed
                return False
            raise RuntimeError(f"the backup fails: {status.error}")
        return status.running and not status.waiting and status.lag < age_s

    def list_waiting(self) -> list[tuple[str, str]]:
        """The node's address and the store's id of each replica that has waiting entries."""
        replicas: list[tuple[str, str]] = []
        for node in self.cluster.nodes:
            for file in node.data.glob("stores/*/waiting"):
                with suppress(FileNotFoundError):
                    if file.stat().st_size:
                        replicas.append((node.url, file.parent.name))
        return sorted(replicas, key=lambda replica: replica[1])  # all nodes work at once

    def catch_up(self) -> int:
        """Apply and sync all waiting entries, with the request that precedes a log's truncation.

        Returns the number of replicas. A release that applies each entry at once has none.
        """
        count = 0
        for _ in range(_CATCH_UPS_MAX):
            replicas = self.list_waiting()
            if not replicas:
                return count
            with ThreadPoolExecutor(len(self.cluster.nodes)) as threads:
                list(threads.map(partial(_apply_waiting, replicas), self.cluster.nodes))
            count += len(replicas)
        raise RuntimeError(f"entries still wait in {self.list_waiting()[:3]}")

    def age_streams(self) -> None:
        """Give all shared streams the age at which the latest release retires them."""
        (self.folder / "aged").touch()

    def count_open_replicas(self) -> int:
        """The number of tenants' replicas that are open. This does not slow the nodes."""
        files: set[Path] = set()
        for node in self.cluster.nodes:
            for descriptor in Path(f"/proc/{node.process.pid}/fd").iterdir():
                with suppress(FileNotFoundError):
                    files.add(descriptor.readlink())
        return sum(file.match("stores/tenant-*/store.db") for file in files)

    def print_logs(self) -> None:
        """Print the end of each node's log, because the folder is deleted."""
        for node in self.cluster.nodes:
            for line in node.log.read_text("utf-8", "replace").splitlines()[-_LOG_LINES:]:
                print(self.folder.name, node.name, line, file=sys.stderr)

    def audit(self) -> None:
        """Raise unless the stores and rows are exact, and all replicas of each store are equal."""
        self.ask("audit", _AUDIT_S)
        deadline = time.monotonic() + _AUDIT_S
        while True:
            self.catch_up()
            is_last = time.monotonic() > deadline
            problem = find_unequal_store(describe(self.db), self.setup.tenants)
            if not problem:
                report(f"{self.folder.name}: the audit has passed")
                return
            if is_last:
                raise ValueError(problem)
            time.sleep(1)


def _apply_waiting(replicas: Sequence[tuple[str, str]], node: LocalNode) -> None:
    store_ids = [store_id for url, store_id in replicas if url == node.url]
    with connect(node) as db:
        for batch in batched(store_ids, _CATCH_UP_STORES, strict=False):
            backend_of(db).administer(ListCopies(durable=True, store_ids=batch))


def pids_of(node: LocalNode) -> list[int]:
    """The processes of a node and of its log server."""
    return [node.process.pid, *node.log_servers()]


def connect(node: LocalNode) -> pyesdb.Database:
    """Open a client that sends all calls to one node."""
    return pyesdb.open(f"{node.url}?spread=off", timeout=PATIENCE_S)


def find_unequal_store(state: ClusterState, tenants: int) -> str:
    """Describe a store that lacks three equal replicas, or return ""."""
    listed = sum(store.store_id.startswith("tenant-") for store in state.stores)
    if listed != tenants:
        return f"the status lists {listed} of {tenants} tenants"
    for store in state.stores:
        entries = {replica.entry for replica in store.copies}
        is_equal = all(replica.equal is not False for replica in store.copies)
        if not store.ok or len(store.copies) != 3 or len(entries) != 1 or not is_equal:
            return f"the replicas differ: {store}"
    return ""


def on_each[T](sides: Mapping[str, Side], call: Callable[[Side], T]) -> dict[str, T]:
    """Call a function with all sides at the same time."""
    with ThreadPoolExecutor(len(sides)) as threads:
        return dict(zip(sides, threads.map(call, sides.values()), strict=True))


@contextmanager
def start(setups: Mapping[str, Setup]) -> Generator[dict[str, Side]]:
    """Start the sides, and run their first pass. After the block, audit them."""
    with tempfile.TemporaryDirectory(prefix="bench-") as root, ExitStack() as stack:
        os.chmod(root, 0o755)  # as root, PostgreSQL runs under its own account
        sides = {name: Side(stack, Path(root, name), setup) for name, setup in setups.items()}
        try:
            for side in sides.values():  # together, their calls would time out on a small machine
                side.run_first_pass()
            yield sides
            on_each(sides, Side.audit)
        except Exception:
            for side in sides.values():
                side.print_logs()
            raise


def order_of(names: Sequence[str], number: int) -> Sequence[str]:
    """The order of the sides in a round. Reversing it cancels a steady drift of the machine."""
    return names[::-1] if number % 2 else names
