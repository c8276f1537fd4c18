"""Finds, describes, reads and deletes the JetStream streams that hold the logs."""

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

import msgspec
from msgspec.structs import replace
from nats.aio.msg import Msg

from pyesdb.cluster.nats.configuration import to_node_name
from pyesdb.cluster.nats.connection import (
    API_S,
    NO_STREAM,
    NatsConnection,
    StreamError,
    to_epoch_us,
)
from pyesdb.cluster.nats.replies import (
    Peer,
    StreamConfig,
    StreamInfo,
    StreamList,
    StreamNames,
    to_reply,
)
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.parts import PartIndex
from pyesdb.engine.log.periods import FIRST, LogRecord, Period
from pyesdb.engine.log.sharing import is_shared, parse_replicas
from pyesdb.engine.node.cluster.log_records import ONLY_FIRST, LogRecords
from pyesdb.model.errors import LeaderUnavailable, Unavailable
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import cluster_logger as logger

_READS_MAX = 12
"""After this many empty reads from random replicas, assume that there are no further messages."""
_SUBJECT = "pyesdb.full"
EVERY_S = 1.0
VALID_S = 5.0
"""How long an announcement remains valid."""
_ANSWERED_NS = 3 * 10**9
"""A healthy replica has answered its leader within this time. Replicas answer once a second."""
_LAG_MAX = 100
"""A replica that lags by more entries than this is late. In a busy log, a small lag is normal."""
_FIRST_ELECTION_US = 1_000_000
"""A leader elected this soon after a stream's creation is its first: a restart takes longer."""


class LogSize(NamedTuple):
    """The size and the replication state of a store's log."""

    store_id: str
    incarnation: int
    first: int
    last: int
    bytes: int
    began: int
    """The time of the stream's first entry (us)."""
    leader: str
    """The node whose server leads the log; "" if the log currently has no leader."""
    nodes: frozenset[str] = frozenset()
    """The nodes whose servers hold a replica of the log."""
    lacking: int = 0
    """How many replicas are missing, because the setting was raised or nodes were down."""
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


class StreamManager:
    """Manages existing NATS streams. On the connection's thread, only coroutines may do I/O.

    A stream's name consists of `prefix` and a key. The key is `Period.stream`, or the store's
    incarnation if that is empty. The incarnation does not change when a store is recovered under
    another id.
    """

    def __init__(
        self,
        connection: NatsConnection,
        placement: Placement,
        prefix: str,
        last_entry: Callable[[int], int],
    ) -> None:
        self._connection = connection
        self._placement = placement
        self._last_entry = last_entry
        self.prefix = prefix
        self.full_servers = FullServerTracker(connection)
        self.records: LogRecords | None = None

    def get_record(self, incarnation: int) -> LogRecord:
        """Return a log's record. Until the catalog is open, only first periods are known."""
        return self.records.of(incarnation) if self.records else ONLY_FIRST

    def get_newest_period(self, incarnation: int) -> Period:
        """Return a log's newest recorded period, or FIRST if it has none."""
        return (FIRST, *self.get_record(incarnation).periods)[-1]

    def to_name(self, incarnation: int, period: Period = FIRST) -> str:
        """Return the name of a period's stream."""
        return f"{self.prefix}-{period.stream or incarnation}"

    def parse_owner(self, name: str) -> tuple[int, Period] | None:
        """Return the incarnation and period that own a stream, or None."""
        prefix, _, key = name.rpartition("-")
        if prefix != self.prefix:
            return None
        if key.isdecimal():
            return (int(key), FIRST) if FIRST in self.get_record(int(key)).periods else None
        return self.records.owner(key) if self.records else None

    def fetch_metadata(self, incarnation: int, period: Period | None = None) -> dict[str, str]:
        """Return the metadata of a period's stream, by default of the newest period.

        Raises StreamError if the stream does not exist.
        """
        info = self.call_api(
            "INFO", self.to_name(incarnation, period or self.get_newest_period(incarnation))
        )
        return to_reply(info["config"], StreamConfig).metadata

    def fetch_start_offset(self, incarnation: int, period: Period) -> int:
        """Return the number of a period's first retained entry, minus 1. Raises Unavailable."""
        request = ask_leader(self._connection, self.to_name(incarnation, period))
        info = self._connection.call(request, 2 * API_S)
        if is_shared(period.stream):  # it is never truncated
            return period.after
        first = info.state.first_seq
        if not first and get_leader_term(info) is None:  # this replica may not have caught up
            raise LeaderUnavailable("The log has no leader at the moment.")
        return period.after + max(1, first) - 1

    def has_vanished(self, key: str) -> bool:
        """True if JetStream reports a stream as missing. A busy server may miss a new stream."""
        try:
            self.call_api("INFO", f"{self.prefix}-{key}")
        except Unavailable as error:
            return isinstance(error, StreamError) and error.number == NO_STREAM
        return False

    def list_keys(self) -> list[str]:
        """Return the keys of all streams, including those that the catalog has not recorded."""
        names: list[str] = []
        while True:
            body = {"offset": len(names), "subject": f"{self.prefix}.log.*"}
            answer = self._connection.call(self._connection.ask("STREAM.NAMES", body), 2 * API_S)
            page = to_reply(answer, StreamNames)
            names += page.streams
            if not page.streams or len(names) >= page.total:
                return [name.rpartition("-")[2] for name in names]

    def list_written_streams(self) -> list[str]:
        """Return the keys of all streams with messages, recorded or not. Raises Unavailable."""
        return [
            get_stream_key(stream)
            for stream in self._connection.call(self.request_infos(whole=True), 4 * API_S)
            if stream.config.name.startswith(f"{self.prefix}-") and stream.state.last_seq
        ]

    def fetch_infos(self, *, whole: bool = False) -> list[StreamInfo]:
        """Return JetStream's info for each recorded or listed stream; raises Unavailable.

        A log that does not answer is omitted. If `whole` is true, such a log raises Unavailable
        instead.
        """
        existing = self._connection.call(self.request_infos(whole=whole), 4 * API_S)
        shared = self.records.shared_streams() if self.records else ()
        streams: list[StreamInfo] = []
        for stream in existing:
            if get_stream_key(stream) in shared:
                streams.append(stream)
            elif owner := self.parse_owner(stream.config.name):
                streams.append(replace(stream, incarnation=owner[0]))
        return streams

    async def request_infos(self, *, whole: bool = False) -> list[StreamInfo]:
        """Fetch JetStream's stream info for all streams, page by page."""
        streams: list[StreamInfo] = []
        offset = 0
        while True:
            page = to_reply(
                await self._connection.ask("STREAM.LIST", {"offset": offset}), StreamList
            )
            streams += page.streams
            if whole and page.missing:
                raise Unavailable("Some logs do not answer at the moment.")
            offset += page.limit  # a page omits the streams that did not answer
            if offset >= page.total:
                return streams

    def list_sizes(self, streams: Iterable[StreamInfo] | None = None) -> list[LogSize]:
        """Describe the open periods in `streams`, or in all streams. Raises Unavailable."""
        sizes: list[LogSize] = []
        for stream in self.fetch_infos() if streams is None else streams:
            size, key, records = self.describe(stream), get_stream_key(stream), self.records
            stores = records.stores_in(key) if records and size.is_shared else [size.incarnation]
            for incarnation in stores:
                period = self.get_record(incarnation).current
                if period is None or key != (period.stream or str(incarnation)):
                    continue
                first, last = period.after + size.first, period.after + size.last
                if size.is_shared:
                    first, last = period.after + 1, self._last_entry(incarnation)
                id_ = size.store_id or (records.id_of(incarnation) if records else "")
                sizes.append(
                    size._replace(store_id=id_, incarnation=incarnation, first=first, last=last)
                )
        return sizes

    def describe(self, stream: StreamInfo) -> LogSize:
        """Describe a stream in message numbers. A shared stream gets the incarnation -1."""
        config, state, group = stream.config, stream.state, stream.cluster
        nodes, is_shared_stream = get_nodes(stream), is_shared(get_stream_key(stream))
        return LogSize(
            config.metadata.get("store", ""),
            -1 if is_shared_stream else get_incarnation(stream),
            state.first_seq,
            state.last_seq,
            state.bytes,
            to_epoch_us(state.first_ts) if state.messages else now_us(),
            # in a single-node cluster, a log has no Raft group
            to_node_name(group.leader) if group else self._placement.own,
            nodes,
            max(0, count_wanted_replicas(stream, self._placement) - config.num_replicas),
            self._placement.is_crowded(nodes, config.num_replicas),
            is_moving(stream),
            self.full_servers.nodes() & (nodes or {self._placement.own}),
            find_lagging_nodes(stream),
            is_shared=is_shared_stream,
        )

    def is_full(self, stream: StreamInfo) -> bool:
        """True if at least half of a log's servers are full, so the others have no majority."""
        nodes = get_nodes(stream) or {self._placement.own}
        return 2 * len(self.full_servers.nodes() & nodes) >= len(nodes)

    def read_numbers(self, key: str, first: int) -> list[int]:
        """Read some messages from one replica of a stream, and return their numbers."""
        request = self._connection.read(f"{self.prefix}-{key}", first)
        return [message.number for message in self._connection.call(request, 4 * API_S)]

    def read_parts(self, key: str) -> PartIndex:
        """Index a shared stream, skipping its lost messages. Raises Unavailable.

        After a gap, the numbers of entries are only lower bounds.
        """
        name, index, first = f"{self.prefix}-{key}", PartIndex(), 1
        info = self._connection.call(ask_leader(self._connection, name), 2 * API_S)
        last, attempts = info.state.last_seq, 0
        while first <= last and attempts < _READS_MAX:
            attempts += 1
            for message in self._connection.call(self._connection.read(name, first), 4 * API_S):
                first, attempts = message.number + 1, 0
                if message.number <= last:
                    with suppress(msgspec.DecodeError):
                        index.add(message.time, message.body)
        return index

    def truncate(self, incarnation: int, first: int) -> None:
        """Remove the entries before number `first` from an open period in a store's own stream."""
        period = self.get_record(incarnation).current
        if period is None or is_shared(period.stream):  # the store may share a stream by now
            return
        if first > period.after + 1:  # 0 would remove all messages
            self.call_api("PURGE", self.to_name(incarnation, period), {"seq": first - period.after})

    def delete_stream(self, key: str) -> None:
        """Delete a stream, if it is still there. Raises Unavailable."""
        self._connection.call(self.request_deletion(key), 2 * API_S)

    def delete_periods(self, periods: Mapping[int, Iterable[Period]]) -> list[int]:
        """Delete these periods' streams. Return the incarnations whose deletions all succeeded."""

        async def delete(incarnation: int) -> bool:
            try:
                for period in periods[incarnation]:
                    await self.request_deletion(period.stream or str(incarnation))
            except Unavailable as error:
                logger.debug("A stream cannot be deleted yet: %s", error)
                return False
            return True

        async def delete_all() -> list[int]:
            deleted = await asyncio.gather(*map(delete, periods))
            return [owner for owner, is_deleted in zip(periods, deleted, strict=True) if is_deleted]

        return self._connection.call(delete_all(), 4 * API_S) if periods else []

    async def request_deletion(self, key: str) -> None:
        """Delete a stream, if it is still there. Raises Unavailable."""
        try:
            await self._connection.ask(f"STREAM.DELETE.{self.prefix}-{key}")
        except StreamError as error:
            if error.number != NO_STREAM:
                raise

    def call_api(
        self, verb: str, name: str, body: Mapping[str, object] | None = None
    ) -> dict[str, object]:
        """Send a request about a stream to JetStream. Raises Unavailable or StreamError."""
        request = self._connection.ask(f"STREAM.{verb}.{name}", body)
        return self._connection.call(request, 2 * API_S)


class FullServerTracker:
    """Announces that this node's server is full, and receives the announcements of all nodes.

    A full server accepts no entries and does not stand for election. A log on full servers
    therefore looks as if its nodes were down. A node announces that its server is full, so that
    other nodes can distinguish these cases.
    """

    def __init__(self, connection: NatsConnection) -> None:
        self._connection = connection
        self._announced_at: dict[str, float] = {}
        """When each node last announced that it is full (monotonic seconds)."""

    def start(self, node: str, is_full: Callable[[], bool]) -> None:
        """Start sending and receiving until the connection is closed. `is_full` must not block."""
        self._connection.call(self._connection.subscribe(_SUBJECT, self._on_announcement), API_S)
        self._connection.start(self._announce(node, is_full))

    def nodes(self) -> frozenset[str]:
        """Return the nodes whose servers are full now."""
        since = time.monotonic() - VALID_S
        return frozenset([node for node, at in self._announced_at.copy().items() if at > since])

    async def _on_announcement(self, message: Msg) -> None:
        self._announced_at[message.data.decode(errors="replace")] = time.monotonic()

    async def _announce(self, node: str, is_full: Callable[[], bool]) -> None:
        while True:
            if is_full():
                with suppress(Unavailable):
                    await self._connection.publish(_SUBJECT, node.encode(), EVERY_S)
            await asyncio.sleep(EVERY_S)


def get_stream_key(stream: StreamInfo) -> str:
    """Return a stream's name without the common prefix."""
    return stream.config.name.rpartition("-")[2]


def get_incarnation(stream: StreamInfo) -> int:
    """Return the incarnation of the store that owns a stream. A shared stream has no owner."""
    return int(get_stream_key(stream)) if stream.incarnation is None else stream.incarnation


def count_wanted_replicas(stream: StreamInfo, placement: Placement) -> int:
    """Return how many replicas a stream should have."""
    if is_shared(key := get_stream_key(stream)):
        return placement.count_shared_replicas(parse_replicas(key))
    return placement.log_replicas(get_incarnation(stream))


def is_moving(stream: StreamInfo) -> bool:
    """Return True if JetStream is adding or removing replicas of a log."""
    return stream.group.desired is not None


def get_nodes(stream: StreamInfo) -> frozenset[str]:
    """Return the nodes whose servers hold a replica of a log."""
    names = [stream.group.leader, *[replica.name for replica in stream.group.replicas]]
    return frozenset([to_node_name(name) for name in names if name])


def find_lagging_nodes(stream: StreamInfo) -> frozenset[str]:
    """Return the nodes whose log replica does not answer the leader, or lags far behind."""
    return frozenset(
        to_node_name(replica.name)
        for replica in stream.group.replicas
        if replica.offline or not _is_responsive(replica) or replica.lag > _LAG_MAX
    )


def _is_responsive(replica: Peer) -> bool:
    return 0 < replica.active < _ANSWERED_NS


def has_majority(stream: StreamInfo) -> bool:
    """Return True if a log has a leader that reaches most of its replicas.

    A partitioned leader keeps reporting itself as the leader for up to 20 s.
    """
    group = stream.cluster
    if group is None:  # a single-node cluster
        return True
    responsive = sum(map(_is_responsive, group.replicas))
    return bool(group.leader) and 2 * (1 + responsive) > 1 + len(group.replicas)


def is_held_by(stream: StreamInfo, count: int) -> bool:
    """Return True if at least `count` servers, including the leader, have stored a log's state."""
    followers = sum(peer.current and _is_responsive(peer) for peer in stream.group.replicas)
    return bool(stream.group.leader) and 1 + followers >= count


def get_leader_term(stream: StreamInfo) -> tuple[str, str] | None:
    """Return a value that changes with each election; None unless the info is from the leader."""
    group = stream.cluster
    if group is None:  # a single-node cluster
        return "", ""
    has_elections = stream.config.num_replicas > 1
    if not group.leader or (has_elections and not group.leader_since):
        return None
    return group.leader, group.leader_since


async def ask_leader(connection: NatsConnection, name: str) -> StreamInfo:
    """Return a stream's info from its leader, or else from another server. Raises Unavailable.

    A server whose replica has just started, or has failed, also answers, and may always answer
    first.
    """

    def is_from_leader(answer: bytes) -> bool:
        info = msgspec.json.decode(answer or b"{}")
        return "state" in info and get_leader_term(to_reply(info, StreamInfo)) is not None

    first = to_reply(await connection.ask(f"STREAM.INFO.{name}"), StreamInfo)
    if get_leader_term(first) is not None:
        return first
    answer = await connection.wait_for_leader(f"STREAM.INFO.{name}", b"", is_from_leader)
    return first if answer is None else to_reply(msgspec.json.decode(answer), StreamInfo)


def has_first_leader(stream: StreamInfo) -> bool:
    """Return True if the same server has led a stream since its creation, without interruption."""
    since = stream.group.leader_since
    if not since:
        return False
    return abs(to_epoch_us(since) - to_epoch_us(stream.created)) < _FIRST_ELECTION_US
