"""Implements `node.replication.Replication`, a node's interface to the logs of a cluster."""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol

import msgspec
from nats.aio.msg import Msg

from pyesdb.cluster.logs.full_servers import FullServers
from pyesdb.cluster.logs.new_streams import NewStreams
from pyesdb.cluster.logs.roll_call import Question, RollCall
from pyesdb.cluster.logs.shared_stream import StreamContext
from pyesdb.cluster.logs.shared_streams import SharedStreams
from pyesdb.cluster.logs.stream_check import StreamCheck
from pyesdb.cluster.logs.stream_info import (
    ask_leader,
    has_majority,
    incarnation_of,
    is_moving,
    key_of,
    late_nodes,
    leadership_of,
    nodes_of,
    wanted_replicas,
)
from pyesdb.cluster.logs.stream_log import StreamLink, StreamLog
from pyesdb.cluster.nats.configuration import node_of, only_on
from pyesdb.cluster.nats.connection import (
    API_S,
    NO_SERVERS,
    NO_STREAM,
    NatsConnection,
    StreamError,
    microseconds,
    to_stream_message,
)
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.catalog_periods import SUCCESSOR, made_after
from pyesdb.engine.log.contract import Log, State
from pyesdb.engine.log.parts import PartIndex
from pyesdb.engine.log.periods import FIRST, LogRecord, Period, Progress
from pyesdb.engine.log.sharing import is_shared
from pyesdb.engine.node.log_records import ONLY_FIRST, LogRecords
from pyesdb.engine.node.replication import NewStream, OnCreated, PlacementRules
from pyesdb.model.errors import LeaderUnavailable, PyesdbError, Unavailable
from pyesdb.model.results import CopyState
from pyesdb.runtime.concurrency.relay import Relay
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import logger

BEGINS = "begins"
"""A key in the metadata of the catalog's log. The catalog's events begin after this position."""
_MESSAGE_BYTES_MAX = 6 << 20
_LEADER_S = 1.0
"""How long to wait for an answer before retrying.

A newly elected leader does not answer at first.
"""
_SERVERS_S = 2.0
"""How long JetStream must keep refusing a new log before the log is created with fewer replicas.
JetStream needs a moment to discover a server that has just started."""
_CHECK_S = 2.0
"""How often to compare the last entry of each log with the entries that this node has received."""
_CHECKED_PER_S = 25
"""The maximum rate of log checks, unless a leader or the connection has changed."""
STALE_S = 10.0
"""How long a log may lack a majority before its store replica counts as stale.

An election takes less time.
"""
_UNRECORDED_MAX = 1000
_READS_MAX = 12
"""After this many empty reads from random replicas, assume that there are no further messages."""
_ELECTED = "$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.*"


class LogSize(NamedTuple):
    """The size and the replication state of a store's log."""

    store_id: str
    incarnation: int
    first: int
    last: int
    bytes: int
    began: int
    """The time of its first entry (us)."""
    leader: str
    """The node whose server leads the log; "" if the log currently has no leader."""
    nodes: frozenset[str] = frozenset()
    """The nodes whose servers hold a replica of the log."""
    lacking: int = 0
    """The number of missing replicas.

    Replicas are missing after the setting was raised, or if nodes were down.
    """
    is_crowded: bool = False
    """Whether one zone contains more replicas than necessary."""
    is_moving: bool = False
    """Whether JetStream is adding or removing replicas."""
    full: frozenset[str] = frozenset()
    """The nodes among `nodes` whose servers have reached their size limit."""
    late: frozenset[str] = frozenset()
    """The nodes whose log replica does not answer, or lags too far to replace another replica."""
    is_asleep: bool = False
    """Whether the log has no open period, and so no leader."""
    is_shared: bool = False
    """Whether the open period is in a shared stream. `bytes` and `began` describe that stream."""


class _Outage(NamedTuple):
    """A period during which this node has seen no majority for a log."""

    since: int
    """When the node last saw a majority (us)."""
    noticed: float
    """When the node first saw no majority (monotonic seconds)."""
    is_long: bool = False
    """Whether a check has found that the outage has lasted longer than STALE_S."""


class CopySource(Protocol):
    """Access to the store replicas on other nodes."""

    def fetch(self, store_id: str, incarnation: int, path: Path) -> None:
        """Write a backup of another node's replica into a new file; raises Unavailable."""
        ...

    def wait_for_copies(
        self, store_id: str, incarnation: int, hosts: Collection[str], count: int, wait_s: float
    ) -> None:
        """Wait until `count` of the other nodes in `hosts` have a replica; raises Unavailable."""
        ...

    def catalogs(self) -> dict[str, CopyState]:
        """Return the usable catalog of each other node that answers soon, by node."""
        ...

    def have_all(self, copy: CopyState, hosts: Collection[str]) -> bool:
        """True if every other node in `hosts` keeps a replica with all entries of `copy`."""
        ...


class Replication:
    """Creates, finds and deletes the logs.

    A stream's name consists of `prefix` and a key. The key is `Period.stream`, or the store's
    incarnation if that is empty. The incarnation does not change when a store is recovered under
    another id.
    """

    def __init__(
        self,
        connection: NatsConnection,
        placement: Placement,
        peers: CopySource,
        prefix: str = "pyesdb",
    ) -> None:
        self._connection = connection
        self._peers = peers
        self._prefix = prefix
        self.placement = placement
        self.full_servers = FullServers(connection)
        self._roll_call = RollCall(connection, placement, prefix, self._describe)
        self._read_progress: Callable[[str, int], Progress] | None = None
        self._pool = Relay("pyesdb-apply")
        self._catalog_pool = Relay("pyesdb-apply-catalog")
        """Waking stores wait for the catalog, so its entries do not queue with theirs."""
        self._logs: dict[str, StreamLink[Any]] = {}
        """The streams that this node follows, by name."""
        node = StreamContext(
            connection, self._roll_call, prefix, self._pool.submit_all, self._report_entry
        )
        self.shared = SharedStreams(node, self._logs)
        self._last_entries: dict[int, int] = {}
        """By incarnation, also for the stores that have no replica on this node."""
        self._unrecorded: dict[str, int] = {}
        """The last message of each stream whose record has not reached this node yet, by key."""
        self._records: LogRecords | None = None
        self._new_streams = NewStreams(self._make_empty, self._delete)
        self._entry_listeners: list[Callable[[int], None]] = []
        self._check_at = 0.0
        """When the logs are next checked for missed entries (monotonic seconds)."""
        self._last_check = now_us()
        """When the last check for missed entries began."""
        self._outages: dict[str, _Outage] = {}
        """The logs that had no majority at the last check, by stream name."""
        self._refused_since: dict[int, float] = {}
        """When JetStream first refused a new log for lack of servers, by number of replicas."""

    def start(self) -> None:
        """Subscribe to the entries that the servers republish."""
        self._connection.on_connected = self._reconnected
        for subject, handler in (f"{self._prefix}.new.*", self._arrived), (_ELECTED, self._elected):
            self._connection.call(self._connection.subscribe(subject, handler), API_S)
        self._connection.call(self._roll_call.listen(), API_S)
        self._connection.call(self.shared.listen(), API_S)
        self._connection.start(self._check_always())

    def close(self) -> None:
        """End the threads. The logs must already be closed."""
        self.shared.close()
        self._pool.shutdown()
        self._catalog_pool.shutdown()

    # -- for the node

    @property
    def default_replicas(self) -> int:
        """See `node.replication.Replication`."""
        return self.placement.replicas

    @property
    def replicas_max(self) -> int:
        """See `node.replication.Replication`."""
        return len(self.placement.active_nodes)

    def create(
        self,
        store_id: str,
        incarnation: int,
        after: int = 0,
        facts: Mapping[str, str] = MappingProxyType({}),
        period: Period = FIRST,
    ) -> dict[str, str]:
        """Create the stream of a period. Its first entry will have the number `after` + 1.

        An existing log is left unchanged. Returns the metadata (`facts`) that the log was created
        with.
        """
        name, key = self.stream_of(incarnation, period), period.stream or str(incarnation)
        config = self._config(key, self.placement.log_replicas(incarnation), incarnation)
        config["description"] = f"the log of store {store_id}"
        config["metadata"] = {"store": store_id, **facts}
        if after > period.after:
            config["first_seq"] = after - period.after + 1
        return self._connection.call(self._create(name, config), 4 * API_S)

    def _config(self, key: str, replicas: int, placed_as: int) -> dict[str, Any]:
        """The settings of a new stream. With zones, it gets the nodes of the store `placed_as`."""
        config: dict[str, Any] = {
            "name": f"{self._prefix}-{key}",
            "description": "a period of a log",
            "subjects": [f"{self._prefix}.log.{key}"],
            "retention": "limits",
            "storage": "file",
            "num_replicas": replicas,
            "discard": "new",
            "max_msg_size": _MESSAGE_BYTES_MAX,
            "allow_direct": True,
            "deny_delete": True,
            "republish": {"src": f"{self._prefix}.log.{key}", "dest": f"{self._prefix}.new.{key}"},
        }
        if self.placement.has_zones:
            hosts = self.placement.log_hosts(placed_as, replicas)
            config["placement"] = only_on(hosts, self.placement.nodes)
        return config

    def follow_records(self, records: LogRecords) -> None:
        """See `node.replication.Replication`."""
        self._records = records
        records.listeners.append(partial(self._connection.soon, self._on_records_changed))
        self.shared.follow(records)

    def record_of(self, incarnation: int) -> LogRecord:
        """The periods of a store's log. Until the catalog is open, only first periods are known."""
        return self._records.of(incarnation) if self._records else ONLY_FIRST

    def _newest(self, incarnation: int) -> Period:
        """The newest period of a log that has a stream."""
        return (FIRST, *self.record_of(incarnation).periods)[-1]

    def _owner(self, name: str) -> tuple[int, Period] | None:
        """The incarnation and the period that a stream is recorded for."""
        prefix, _, key = name.rpartition("-")
        if prefix != self._prefix:
            return None
        if key.isdecimal():
            return (int(key), FIRST) if FIRST in self.record_of(int(key)).periods else None
        return self._records.owner(key) if self._records else None

    def facts(self, incarnation: int, period: Period | None = None) -> dict[str, str]:
        """Return the metadata of a period's stream, by default of the newest one.

        Raises StreamError if the stream does not exist.
        """
        info = self._ask("INFO", self.stream_of(incarnation, period or self._newest(incarnation)))
        return dict(info["config"].get("metadata", {}))

    def first_entry(self, incarnation: int, record: LogRecord | None = None) -> int:
        """See `node.replication.Replication`."""
        record = record or self.record_of(incarnation)
        for period in record.periods:
            if period != record.current and self.shared.is_unusable(period.stream):
                continue
            try:
                return self.begins_after(incarnation, period) + 1
            except StreamError as error:
                if error.number != NO_STREAM or period == record.current:
                    raise
        return (record.last or 0) + 1

    def begins_after(self, incarnation: int, period: Period) -> int:
        """Return the entry before the first one that a period's stream has. Raises Unavailable."""
        request = ask_leader(self._connection, self.stream_of(incarnation, period))
        info = self._connection.call(request, 2 * API_S)
        if is_shared(period.stream):  # it is never truncated
            return period.after
        first: int = info["state"]["first_seq"]
        if not first and leadership_of(info) is None:  # this replica may not have caught up
            raise LeaderUnavailable("the log has no leader at the moment")
        return period.after + max(1, first) - 1

    def last_entry(self, incarnation: int) -> int:
        """See `node.replication.Replication`."""
        record = self.record_of(incarnation)
        if record.last is not None:
            return record.last
        if is_shared(record.periods[-1].stream):
            return self.shared.last_entry(incarnation, record.periods[-1])
        return max(record.periods[-1].after, self._last_entries.get(incarnation, 0))

    def report_entries(self, on_entry: Callable[[int], None]) -> None:
        """See `node.replication.Replication`."""
        self._entry_listeners.append(on_entry)

    def indexed_since(self, key: str) -> float | None:
        """See `node.replication.Replication`."""
        return self.shared.indexed_since(key)

    def report_progress(self, read: Callable[[str, int], Progress]) -> None:
        """See `node.replication.Replication`."""
        self._read_progress = self.shared.read_progress = read

    def short_logs(self) -> list[StreamCheck]:
        """Return the checks of the streams that lack entries which this node has applied."""
        logs = [log for log in list(self._logs.values()) if isinstance(log, StreamLog)]
        return [log.check for log in logs if log.status.state is State.SHORT]

    def catalog_closes(self, after: int) -> list[int]:
        """See `node.replication.Replication`.

        Nodes that start together cannot answer yet, so they are asked only if the catalog has a
        later stream, or none at all because the logs are lost.
        """
        with suppress(StreamError):
            keys = [key for key in self.stream_names() if key == "0" or SUCCESSOR.fullmatch(key)]
            if keys and max(map(made_after, keys)) < after:
                return []
        return [copy.closed for copy in self._peers.catalogs().values()]

    def catalog_begins(self) -> int:
        """See `node.replication.Replication`."""
        return int(self.facts(0).get(BEGINS, 0))

    def stale_since(self, incarnation: int) -> int | None:
        """See `node.replication.Replication`. The settings of a store are in the catalog's log."""
        periods = {owner: self.record_of(owner).current for owner in (0, incarnation)}
        names = [self.stream_of(owner, period) for owner, period in periods.items() if period]
        outages = [self._outages.get(name) for name in names]
        times = [outage.since for outage in outages if outage and outage.is_long]
        period = periods[incarnation]
        since = self.shared.unconfirmed_since(incarnation, period) if period else None
        if since is not None and now_us() - since >= STALE_S * 1e6:
            times.append(since)
        return min(times, default=None)

    def _ask(self, verb: str, name: str, body: Any = None) -> dict[str, Any]:
        request = self._connection.ask(f"STREAM.{verb}.{name}", body)
        return self._connection.call(request, 2 * API_S)

    def fetch(self, store_id: str, incarnation: int, path: Path) -> None:
        """See `node.replication.Replication`."""
        self._peers.fetch(store_id, incarnation, path)

    def wait_for_copies(self, store_id: str, incarnation: int, wait_s: float) -> None:
        """See `node.replication.Replication`."""
        hosts = self.placement.hosts(incarnation)
        others = [host for host in hosts if host != self.placement.own]
        count = len(hosts) // 2 + 1 - (len(hosts) - len(others))
        self._peers.wait_for_copies(store_id, incarnation, others, count, wait_s)

    def place_by(self, rules: PlacementRules) -> None:
        """See `node.replication.Replication`."""
        self.placement.follow(rules)

    def keeps(self, incarnation: int) -> bool:
        """See `node.replication.Replication`."""
        return self.placement.keeps(incarnation)

    def keeps_alone(self, incarnation: int) -> bool:
        """See `node.replication.Replication`."""
        return self.placement.hosts(incarnation) == (self.placement.own,)

    def is_kept(self, copy: CopyState) -> bool:
        """See `node.replication.Replication`."""
        hosts = self.placement.hosts(copy.incarnation)
        return self.placement.own not in hosts and self._peers.have_all(copy, hosts)

    async def _create(self, name: str, config: dict[str, Any]) -> dict[str, str]:
        deadline = asyncio.get_running_loop().time() + 3 * API_S
        while True:
            try:
                info = await self._find_or_make(name, config)
                return dict(info["config"].get("metadata", {}))
            except Unavailable as error:  # the leader changed, or another node created the log
                if asyncio.get_running_loop().time() > deadline:
                    raise
                logger.debug("creating the log %s: %s", name, error)
                await asyncio.sleep(0.05)

    async def _find_or_make(self, name: str, config: dict[str, Any]) -> dict[str, Any]:
        try:
            return await self._connection.ask(f"STREAM.INFO.{name}", timeout_s=_LEADER_S)
        except StreamError as error:
            if error.number != NO_STREAM:
                raise
        return await self._make_placed(config)

    async def _make_placed(self, config: dict[str, Any]) -> dict[str, Any]:
        if "placement" in config:
            if info := await self._make(config):
                return info
            # some chosen nodes are down: use any nodes, and let `moving_logs` spread the log later
            config = {**config, "placement": None}
        return await self._make_anywhere(config)

    async def _make_anywhere(self, config: dict[str, Any]) -> dict[str, Any]:
        """Create a log with as many replicas as possible, and at least a majority of those wanted.

        JetStream assigns a replica to a server that is down only if its leader has seen that server
        since it started. `moving_logs` adds the other replicas later.
        """
        count = config["num_replicas"]
        if info := await self._make(config):
            self._refused_since.pop(count, None)
            return info
        now = time.monotonic()
        if now - self._refused_since.setdefault(count, now) >= _SERVERS_S:
            for fewer in range(count - 1, count // 2, -1):
                if info := await self._make({**config, "num_replicas": fewer}):
                    logger.log(
                        logging.WARNING if "metadata" in config else logging.DEBUG,
                        "%s has %d of its %d replicas until the missing nodes are back",
                        config["description"],
                        fewer,
                        count,
                    )
                    return info
        raise Unavailable(
            f"Too few nodes are available for {config['description']}, which needs "
            f"{count // 2 + 1} that are not drained. Start the nodes that are down."
        )

    async def _make(self, config: dict[str, Any]) -> dict[str, Any] | None:
        """Create a stream; returns None if JetStream has too few servers for it."""
        try:
            return await self._connection.ask(f"STREAM.CREATE.{config['name']}", config)
        except StreamError as error:
            if error.number != NO_SERVERS:
                raise
            logger.debug("creating the log %s: %s", config["name"], error)
            return None

    def new_stream(
        self, replicas: int, previous: NewStream | None, on_created: OnCreated, *, is_shared: bool
    ) -> None:
        """See `node.replication.Replication`."""
        assert self._records is not None
        now = self._records.now

        async def create() -> None:
            try:
                if previous is not None and await self._is_empty(previous.key):
                    answer = previous
                else:
                    answer = await self._new_streams.create(now, replicas, is_shared=is_shared)
            except PyesdbError as error:
                answer = error
            except Exception as error:  # noqa: BLE001  (the store must get an answer)
                answer = Unavailable(f"a stream cannot be created: {error!r}")
            on_created(answer)

        with suppress(RuntimeError):  # the connection is closed
            self._connection.start(create())

    def discard_stream(self, key: str) -> None:
        """See `node.replication.Replication`."""
        self._connection.soon(self._new_streams.discard, key)

    def log_replicas(self, incarnation: int) -> int:
        """See `node.replication.Replication`."""
        return self.placement.log_replicas(incarnation)

    def raft_group(self, incarnation: int) -> str | None:
        """See `node.replication.Replication`."""
        is_single = self.placement.replicas_of(incarnation) == 1
        return "own" if is_single else self.placement.rules.raft_groups.get(incarnation)

    async def _make_empty(self, key: str, replicas: int) -> None:
        await self._make_placed(self._config(key, replicas, 1 + secrets.randbelow(1000)))

    async def _is_empty(self, key: str) -> bool:
        """Whether a stream exists, has a leader and has no message."""
        try:
            name = f"{self._prefix}-{key}"
            info = await self._connection.ask(f"STREAM.INFO.{name}", None, _LEADER_S / 2)
        except Unavailable:
            return False
        return has_majority(info) and not info["state"]["last_seq"]

    def log(self, store_id: str, incarnation: int, period: Period = FIRST) -> Log:
        """See `node.replication.Replication`."""
        if is_shared(period.stream):
            return self.shared.log(store_id, incarnation, period)
        name = self.stream_of(incarnation, period)
        subject = f"{self._prefix}.log.{period.stream or incarnation}"

        def recorded_end() -> int | None:
            return self.record_of(incarnation).ended().get(period)

        question = Question(name, store_id, incarnation)
        check = StreamCheck(self._connection, self._roll_call, question, period.after, recorded_end)
        pool = self._pool if incarnation else self._catalog_pool
        log = StreamLog(self._connection, pool, check, subject, self._closed)
        self._connection.soon(self._logs.__setitem__, name, log)
        return log

    def delete(self, incarnation: int) -> None:
        """See `node.replication.Replication`."""
        for period in self.record_of(incarnation).periods:
            if not is_shared(period.stream):
                self.delete_stream(period.stream or str(incarnation))

    def delete_stream(self, key: str) -> None:
        """Delete a stream, if it is still there. Raises Unavailable."""
        self._connection.call(self._delete(key), 2 * API_S)

    def delete_periods(self, periods: Mapping[int, Iterable[Period]]) -> list[int]:
        """Delete the streams of periods, by incarnation; returns the incarnations that are done."""

        async def delete(incarnation: int) -> bool:
            try:
                for period in periods[incarnation]:
                    await self._delete(period.stream or str(incarnation))
            except Unavailable as error:
                logger.debug("a stream cannot be deleted yet: %s", error)
                return False
            return True

        async def delete_all() -> list[int]:
            deleted = await asyncio.gather(*map(delete, periods))
            return [owner for owner, is_deleted in zip(periods, deleted, strict=True) if is_deleted]

        return self._connection.call(delete_all(), 4 * API_S) if periods else []

    async def _delete(self, key: str) -> None:
        try:
            await self._connection.ask(f"STREAM.DELETE.{self._prefix}-{key}")
        except StreamError as error:
            if error.number != NO_STREAM:
                raise

    def stream_names(self) -> list[str]:
        """Return the keys of all streams, also of those that are not recorded."""
        names: list[str] = []
        while True:
            body = {"offset": len(names), "subject": f"{self._prefix}.log.*"}
            page = self._connection.call(self._connection.ask("STREAM.NAMES", body), 2 * API_S)
            names += page["streams"] or []
            if not page["streams"] or len(names) >= page["total"]:
                return [name.rpartition("-")[2] for name in names]

    def sizes(self, streams: Iterable[dict[str, Any]] | None = None) -> list[LogSize]:
        """Describe the open periods in `streams`, or in all streams. Raises Unavailable."""
        sizes: list[LogSize] = []
        for stream in self.streams() if streams is None else streams:
            size, key, records = self.size_of(stream), key_of(stream), self._records
            stores = records.stores_in(key) if records and size.is_shared else [size.incarnation]
            for incarnation in stores:
                period = self.record_of(incarnation).current
                if period is None or key != (period.stream or str(incarnation)):
                    continue
                first, last = period.after + size.first, period.after + size.last
                if size.is_shared:
                    first, last = period.after + 1, self.last_entry(incarnation)
                id_ = size.store_id or (records.id_of(incarnation) if records else "")
                sizes.append(
                    size._replace(store_id=id_, incarnation=incarnation, first=first, last=last)
                )
        return sizes

    def size_of(self, stream: Mapping[str, Any]) -> LogSize:
        """Describe a stream in message numbers. A shared stream gets the incarnation -1."""
        config, state, group = stream["config"], stream["state"], stream.get("cluster", {})
        nodes, shares = nodes_of(stream), is_shared(key_of(stream))
        return LogSize(
            config.get("metadata", {}).get("store", ""),
            -1 if shares else incarnation_of(stream),
            state["first_seq"],
            state["last_seq"],
            state["bytes"],
            microseconds(state["first_ts"]) if state["messages"] else now_us(),
            # in a single-node cluster, a log has no Raft group
            node_of(group.get("leader", "")) if group else self.placement.own,
            nodes,
            max(0, wanted_replicas(stream, self.placement) - config["num_replicas"]),
            self.placement.is_crowded(nodes, config["num_replicas"]),
            is_moving(stream),
            self.full_servers.nodes() & (nodes or {self.placement.own}),
            late_nodes(stream),
            is_shared=shares,
        )

    def streams(self, *, whole: bool = False) -> list[dict[str, Any]]:
        """Return JetStream's info for each recorded or listed stream; raises Unavailable.

        A log that does not answer is omitted. If `whole` is true, such a log raises Unavailable
        instead.
        """
        existing = self._connection.call(self._list(whole=whole), 4 * API_S)
        shared = self._records.shared_streams() if self._records else ()
        streams: list[dict[str, Any]] = []
        for stream in existing:
            if key_of(stream) in shared:
                streams.append(stream)
            elif owner := self._owner(stream["config"]["name"]):
                streams.append(stream | {"incarnation": owner[0]})
        return streams

    def written_streams(self) -> list[str]:
        """Return the keys of all streams with messages, recorded or not. Raises Unavailable."""
        return [
            key_of(stream)
            for stream in self._connection.call(self._list(whole=True), 4 * API_S)
            if stream["config"]["name"].startswith(f"{self._prefix}-")
            and stream["state"]["last_seq"]
        ]

    def truncate(self, incarnation: int, first: int) -> None:
        """Remove the entries before number `first` from an open period in a store's own stream."""
        period = self.record_of(incarnation).current
        if period is None or is_shared(period.stream):  # the store may have begun to share just now
            return
        if first > period.after + 1:  # 0 would remove all messages
            self._ask("PURGE", self.stream_of(incarnation, period), {"seq": first - period.after})

    def numbers_from(self, key: str, first: int) -> list[int]:
        """Read some messages from one replica of a stream, and return their numbers."""
        request = self._connection.read(f"{self._prefix}-{key}", first)
        return [message.number for message in self._connection.call(request, 4 * API_S)]

    def read_parts(self, key: str) -> PartIndex:
        """Index a shared stream, skipping its lost messages. Raises Unavailable.

        After a gap, the numbers of entries are only lower bounds.
        """
        name, index, first = f"{self._prefix}-{key}", PartIndex(), 1
        info = self._connection.call(ask_leader(self._connection, name), 2 * API_S)
        last, attempts = info["state"]["last_seq"], 0
        while first <= last and attempts < _READS_MAX:
            attempts += 1
            for message in self._connection.call(self._connection.read(name, first), 4 * API_S):
                first, attempts = message.number + 1, 0
                if message.number <= last:
                    with suppress(msgspec.DecodeError):
                        index.add(message.time, message.body)
        return index

    def has_vanished(self, key: str) -> bool:
        """Whether JetStream denies that a stream exists. A busy server may deny a new stream."""
        try:
            self._ask("INFO", f"{self._prefix}-{key}")
        except Unavailable as error:
            return isinstance(error, StreamError) and error.number == NO_STREAM
        return False

    def stream_of(self, incarnation: int, period: Period = FIRST) -> str:
        """Return the name of a period's stream."""
        return f"{self._prefix}-{period.stream or incarnation}"

    # -- on the connection's thread

    def _closed(self, log: StreamLog) -> None:
        if self._logs.get(log.stream) is log:
            del self._logs[log.stream]

    async def _describe(self, question: Question) -> Progress:
        """Answer another node's roll call. Raises PyesdbError."""
        log = self._logs.get(question.stream)
        if isinstance(log, StreamLog) and (progress := log.answer(question)):
            return progress
        if (read := self._read_progress) is not None:
            with suppress(RuntimeError):  # the pool is shut down
                future = self._pool.call(read, question.store_id, question.incarnation)
                return await asyncio.wrap_future(future)
        raise Unavailable("this node is starting or stopping")

    def _report_entry(self, incarnation: int) -> None:
        for listener in self._entry_listeners:
            listener(incarnation)

    def _heard_of(self, name: str, message: int) -> None:
        """Report a message of a stream, if it is a new entry of an open period."""
        incarnation, period = self._owner(name) or (0, None)
        if period is None:
            if len(self._unrecorded) >= _UNRECORDED_MAX:
                self._unrecorded.clear()
            self._unrecorded[name] = message
        elif period == self.record_of(incarnation).current:
            self._last_entries[incarnation] = period.after + message
            self._report_entry(incarnation)

    def _on_records_changed(self, incarnations: Iterable[int]) -> None:
        """Correct the last entries of logs whose periods have changed."""
        for incarnation in incarnations:
            if self.record_of(incarnation).last is not None:
                self._last_entries.pop(incarnation, None)
            name = self.stream_of(incarnation, self._newest(incarnation))
            if name in self._unrecorded:
                self._heard_of(name, self._unrecorded.pop(name))
            else:
                self._report_entry(incarnation)

    async def _arrived(self, message: Msg) -> None:
        """Pass an entry to its log.

        This must not raise, because an uncaught exception would stop the NATS client library.
        """
        try:
            key = message.subject.rpartition(".")[2]
            name, entry = f"{self._prefix}-{key}", to_stream_message(message)
            log = self._logs.get(name)
            if log is not None:
                log.on_message(
                    entry._replace(number=log.after + entry.number) if log.after else entry
                )
            if not is_shared(key):
                self._heard_of(name, entry.number)
        except Exception:  # noqa: BLE001
            logger.exception("taking an entry of %s", message.subject)

    async def _elected(self, message: Msg) -> None:
        """Handle a leader election.

        The old leader may have committed entries without republishing them.
        """
        log = self._logs.get(message.subject.rpartition(".")[2])
        if log is not None:
            self._check_at = 0.0
            log.resend()

    def _reconnected(self) -> None:
        """Repeat the requests that were lost with the connection, and find the missed entries."""
        for log in self._logs.values():
            log.resend()
        self._connection.start(self._check())

    async def _check_always(self) -> None:
        while True:
            await asyncio.sleep(_CHECK_S)
            try:
                if time.monotonic() >= self._check_at:
                    await self._check()
            except Unavailable as error:
                logger.debug("the logs cannot be listed: %s", error)
            except Exception:  # noqa: BLE001  (a lost entry would never be noticed)
                logger.exception("comparing the logs")

    async def _check(self) -> None:
        """Pass each stream's state to its log, so that the log reads any entries that it missed."""
        self._check_at = time.monotonic() + len(self._logs) / _CHECKED_PER_S
        unchecked = dict(self._logs)
        without_majority = set(unchecked)
        outage, began = _Outage(self._last_check, time.monotonic()), now_us()
        try:
            for stream in await self._list():
                name = stream["config"]["name"]
                is_followed = name in unchecked and is_shared(name.rpartition("-")[2])
                if has_majority(stream) or not (is_followed or self._owner(name)):
                    without_majority.discard(name)
                else:
                    without_majority.add(name)
                self._compare_last_entry(stream)
                log = unchecked.pop(name, None)
                if log is not None:
                    log.on_info(stream)
                    if log.status.state is State.UNCONFIRMED:
                        without_majority.add(name)
                    if self._is_full(stream):
                        log.out_of_space()
                    elif "cluster" not in stream or stream["cluster"].get("leader"):
                        log.mark_available()
        finally:
            self._note(without_majority, outage)
            self._last_check = began
            if unchecked or without_majority:
                self._check_at = 0.0

    def _compare_last_entry(self, stream: Mapping[str, Any]) -> None:
        """Report a stream's last entry if its republished message was lost."""
        name, last = stream["config"]["name"], stream["state"]["last_seq"]
        owner = self._owner(name)
        if owner and owner[1].after + last > self.last_entry(owner[0]):
            self._heard_of(name, last)

    def _is_full(self, stream: Mapping[str, Any]) -> bool:
        """True if at least half of a log's servers are full, so the others have no majority."""
        nodes = nodes_of(stream) or {self.placement.own}
        return 2 * len(self.full_servers.nodes() & nodes) >= len(nodes)

    def _note(self, without_majority: Iterable[str], new: _Outage) -> None:
        """Record a new or continuing outage for each of these logs, and clear all other outages."""
        outages = {name: self._outages.get(name, new) for name in without_majority}
        self._outages = {
            name: old._replace(is_long=old.is_long or new.noticed - old.noticed >= STALE_S)
            for name, old in outages.items()
        }
        for name, outage in self._outages.items():
            if outage.is_long and name in self._logs:
                self._logs[name].expect_election()

    async def _list(self, *, whole: bool = False) -> list[dict[str, Any]]:
        """Fetch JetStream's stream info for all streams, page by page."""
        streams: list[dict[str, Any]] = []
        offset = 0
        while True:
            page = await self._connection.ask("STREAM.LIST", {"offset": offset})
            streams += page["streams"] or []
            if whole and page.get("missing"):
                raise Unavailable("some logs do not answer at the moment")
            offset += page["limit"]  # a page omits the streams that did not answer
            if offset >= page["total"]:
                return streams
