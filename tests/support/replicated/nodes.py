"""Databases whose stores are all replicated, `$system` included, each over a simulated log."""

from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from pyesdb.engine.log.contract import Batch, Deliver, LogStatus, State
from pyesdb.engine.log.periods import FIRST, Period
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.node import registry
from pyesdb.engine.node.cluster.replication import LogEnd, NewStream, OnCreated
from pyesdb.engine.node.directory import is_database
from pyesdb.engine.node.node import Node
from pyesdb.engine.store.offline.commit import incarnation_of, last_entry
from pyesdb.model.errors import Unavailable
from pyesdb.model.limits import POSITION_MAX
from pyesdb.runtime.telemetry.clock import now_us
from tests.support.replicated.simulated import FaultRates, SharedLog, SimulatedLog


class Replicated:
    """The logs of one directory, a `Replication`. They outlive its nodes."""

    default_replicas = replicas_max = 1

    def __init__(self, rates: FaultRates | None = None) -> None:
        self._rates = rates
        self.logs: dict[int, SharedLog] = {}
        """The first streams, by incarnation."""
        self.streams: dict[str, SharedLog | None] = {}
        """The other streams. Each is made when its period is known."""
        self._records: Any = None

    def create(self, store_id: str, incarnation: int, after: int = 0) -> None:
        if incarnation not in self.logs:
            seed = len(self.logs)
            self.logs[incarnation] = SharedLog(seed, now_us, self._rates, after)

    def log(
        self, store_id: str, incarnation: int, period: Period = FIRST, _codec: object = None
    ) -> StoreLog:
        if period == FIRST:
            return StoreLog(self.logs[incarnation])
        found = self.streams[period.stream]
        found = found or SharedLog(len(self.streams), now_us, self._rates, period.after)
        self.streams[period.stream] = found
        return StoreLog(found)

    def first_machine_version(self) -> int:
        return MACHINE_VERSION

    def follow_records(self, records: Any) -> None:
        self._records = records

    def report_progress(self, read: Any) -> None:
        pass

    def new_stream(
        self, replicas: int, previous: NewStream | None, on_created: OnCreated, **_: bool
    ) -> None:
        stream = previous or NewStream(uuid4().hex, POSITION_MAX)
        self.streams.setdefault(stream.key, None)
        on_created(stream)

    def discard_stream(self, key: str) -> None:
        del self.streams[key]

    def count_running_nodes(self) -> int:
        return 3

    def is_node_down(self) -> bool:
        return False

    def log_replicas(self, incarnation: int) -> int:
        return 3

    def raft_group(self, incarnation: int) -> str:
        return "own"

    def place_by(self, rules: Any) -> None:
        pass

    def hosts_only_replica(self, incarnation: int) -> bool:
        return False

    def is_home(self, incarnation: int) -> bool:
        return True

    def ranks_first(self, incarnation: int, nodes: Any) -> bool:
        return True

    def keeps(self, incarnation: int) -> bool:
        return True

    def is_redundant(self, copy: Any) -> bool:
        return False

    def stale_since(self, incarnation: int) -> int | None:
        return None

    def last_entry(self, incarnation: int) -> int:
        return 0

    def get_entry_times(self, incarnation: int, entries: range) -> dict[int, int]:
        return {}

    def confirmed_end(self, incarnation: int) -> LogEnd | None:
        return LogEnd(0, 0)  # the only node has applied every acknowledged entry

    def report_entries(self, on_entry: Any) -> None:
        pass

    def indexed_since(self, key: str) -> float | None:
        return None

    def fetch_last_entry(self, incarnation: int) -> int:
        return self.last_entry(incarnation)

    def first_entry(self, incarnation: int, record: Any = None) -> int:
        if incarnation in self.logs:
            return self.logs[incarnation].after + 1
        return self._records.of(incarnation).first + 1

    def catalog_closes(self, after: int) -> list[int]:
        return []

    def catalog_begins(self) -> int:
        return 0

    def fetch(self, store_id: str, incarnation: int, path: Path, **_: bool) -> None:
        raise Unavailable("no other node has a copy")

    def fetch_removed(self, store_id: str, incarnation: int, least: int, path: Path) -> None:
        raise Unavailable("no other node has a copy")

    def fetch_small(self, incarnations: object) -> list[Any]:
        return []

    def wait_for_replicas(self, store_id: str, incarnation: int, wait_s: float) -> None:
        pass

    def has_log(self, incarnation: int) -> bool:
        periods = self._records.of(incarnation).periods
        return incarnation in self.logs or any(one.stream in self.streams for one in periods)

    def delete(self, incarnation: int) -> None:
        self.logs.pop(incarnation, None)
        for period in self._records.of(incarnation).periods:
            self.streams.pop(period.stream, None)


class StoreLog:
    """A member that joins its log when it starts."""

    def __init__(self, shared: SharedLog) -> None:
        self._shared = shared
        self._member: SimulatedLog | None = None

    def start(self, applied: int, clock: int, deliver: Deliver) -> None:
        if self._member is None:
            self._member = self._shared.member()
            self._member.start(applied, clock, deliver)
            self._shared.run()
        else:
            self._member.start(applied, clock, deliver)

    def propose(self, batch: Batch) -> None:
        assert self._member is not None
        self._member.propose(batch)

    def settle(self, batch: Batch) -> None:
        assert self._member is not None
        self._member.settle(batch)

    def remind(self, delay_s: float) -> None:
        assert self._member is not None
        self._member.remind(delay_s)

    @property
    def status(self) -> LogStatus:
        return self._member.status if self._member else LogStatus(State.OPEN)

    def close(self) -> None:
        if self._member is not None:
            self._member.close()


def replicate(patch: pytest.MonkeyPatch) -> None:
    """Let every directory that this process opens from now on replicate its stores."""
    replicated: dict[Path, Replicated] = {}

    def node(base: Path, **options: Any) -> Node:
        logs = None if options["read_only"] else replicated.setdefault(base, Replicated())
        if logs is not None:
            stores = list(base.glob("stores/*/store.db")) if is_database(base) else []
            for file in stores:  # of a directory that was copied
                incarnation = incarnation_of(file, None)
                if incarnation is not None:
                    logs.create(file.parent.name, incarnation, last_entry(file, None))
            logs.create("$system", 0)
        return Node(base, **options, replication=logs)

    def without(base: Path, *, replication: None = None, **options: Any) -> Node:
        return node(base, **options)

    patch.setattr(registry, "Node", without)
