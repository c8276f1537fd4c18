"""Creates the streams in which periods begin.

Invariants of the keys that `choose_stream_key` chooses:
- Each key is used in one create request only. A late repeat could recreate a deleted stream.
- A key contains the time until which the catalog may record the stream. After that time, any
  node may delete a stream that is not recorded (`upkeep.unused_streams`).
"""

import asyncio
import logging
import re
import secrets
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple, NotRequired, TypedDict

from pyesdb.cluster.logs.streams import StreamManager, has_majority, is_held_by
from pyesdb.cluster.nats.configuration import build_placement
from pyesdb.cluster.nats.connection import API_S, NO_SERVERS, NO_STREAM, NatsConnection, StreamError
from pyesdb.cluster.nats.replies import StreamConfig, StreamInfo, to_reply
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.sharing import build_shared_key
from pyesdb.engine.node.cluster.replication import NewStream
from pyesdb.model.errors import Unavailable
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.telemetry.log import cluster_logger as logger

LIFE_US = 120_000_000
"""How long the catalog may take to record a new stream."""
CREATING_MAX = 8
"""The maximum number of concurrent create requests. More would time out on busy servers."""
STUCK_S = 1.0
"""After this time, a request stops counting toward CREATING_MAX. For a while after a crash,
JetStream still picks the dead server to lead new streams, which then wait for an election."""
STUCK_REQUESTS_MAX = 8
"""While a node is down, another stream is requested each STUCK_S, up to this many in all.

JetStream drops requests until it has elected a leader, so they must outlast an election. A node
counts as down after 3 s.
"""
_MESSAGE_BYTES_MAX = 6 << 20
_LEADER_S = 1.0
"""How long to wait before retrying a request. A newly elected leader does not answer at first."""
_REPLICAS_S = 2.0
"""How long a creation that needs all replicas waits for the last one."""
_POLL_S, _POLL_MAX_S = 0.002, 0.1
_SERVERS_S = 2.0
"""How long JetStream must keep refusing a new log before the log is created with fewer replicas.
The heartbeats of a node that has just started need a moment to arrive."""
_RUNNING_SERVERS_S = 10.0
"""Replaces _SERVERS_S while enough nodes are running. JetStream is slow to discover a server that
has returned, but it never uses a server whose disk is full."""
_SERIES_S = 10.0
"""While enough nodes run, a refusal after a longer pause than this begins a new series."""
_KEY = re.compile(r"[sm]([0-9a-f]+)x[0-9a-f]{16}(r\d+)?")


def parse_deadline(key: str) -> int | None:
    """Return the deadline (us) for recording a stream in the catalog, if its key encodes one."""
    match = _KEY.fullmatch(key)
    return match and int(match[1], 16) * 1_000_000


def choose_stream_key(now: int, replicas: int, *, is_shared: bool) -> NewStream:
    """Choose the key of a stream, given the catalog's time (us)."""
    seconds = (now + LIFE_US) // 1_000_000
    unique = f"{seconds:x}x{secrets.token_hex(8)}"
    key = build_shared_key(unique, replicas) if is_shared else f"s{unique}"
    return NewStream(key, seconds * 1_000_000)


class NewStreamConfig(TypedDict):
    """The body of a request to create a stream."""

    name: str
    description: str
    subjects: list[str]
    retention: str
    storage: str
    num_replicas: int
    discard: str
    max_msg_size: int
    allow_direct: bool
    deny_delete: bool
    republish: dict[str, str]
    placement: NotRequired[dict[str, list[str]] | None]
    metadata: NotRequired[dict[str, str]]
    first_seq: NotRequired[int]


class _Refusals(NamedTuple):
    """When JetStream first and last refused a new log for lack of servers (monotonic seconds)."""

    first: float
    last: float
    has_enough_nodes: bool


class StreamCreator:
    """Creates NATS streams, on the connection's thread. `build_config` runs on any thread."""

    def __init__(
        self, connection: NatsConnection, placement: Placement, streams: StreamManager
    ) -> None:
        self._connection = connection
        self._placement = placement
        self._streams = streams
        self.is_running: Callable[[str], bool] = lambda _: False
        """Whether a node's heartbeats arrive."""
        self._refusals: dict[int, _Refusals] = {}
        """The current series of refusals, by the number of replicas that was requested."""
        self._create_slots = asyncio.Semaphore(CREATING_MAX)
        self._deletions: set[asyncio.Task[None]] = set()

    def count_running_nodes(self) -> int:
        """Count the nodes that accept logs, and whose heartbeats arrive. Thread-safe."""
        return sum(map(self.is_running, self._placement.active_nodes))

    def is_node_down(self) -> bool:
        """Whether a node that accepts logs sends no heartbeats. Thread-safe."""
        return not all(map(self.is_running, self._placement.active_nodes))

    async def create(
        self, now: Callable[[], int], replicas: int, *, is_shared: bool, needs_all: bool = False
    ) -> NewStream:
        """Create an empty stream. `now()` is the catalog's time (us). Raises Unavailable.

        If all nodes run, a request is merely slow, and a second one would add to the load.
        With `needs_all`, the creation fails unless all `replicas` hold the stream.
        """
        create = partial(self._create_one, now, replicas, is_shared=is_shared, needs_all=needs_all)
        requests = [asyncio.create_task(create())]
        request_count = 1
        try:
            while True:
                await asyncio.wait(requests, timeout=STUCK_S, return_when=asyncio.FIRST_COMPLETED)
                for request in [request for request in requests if request.done()]:
                    requests.remove(request)
                    if request.exception() is None or not requests:
                        return request.result()
                if needs_all and self.count_running_nodes() < replicas:
                    raise Unavailable(f"Fewer than {replicas} nodes are running.")
                if request_count < STUCK_REQUESTS_MAX and self._may_ask_again():
                    request_count += 1
                    requests.append(asyncio.create_task(create()))
        finally:
            for request in requests:
                request.add_done_callback(self._discard_surplus)

    def _may_ask_again(self) -> bool:
        return self.is_node_down() and not self._create_slots.locked()

    def _discard_surplus(self, request: asyncio.Task[NewStream]) -> None:
        if not request.cancelled() and request.exception() is None:
            self.discard(request.result().key)

    async def _create_one(
        self, now: Callable[[], int], replicas: int, *, is_shared: bool, needs_all: bool
    ) -> NewStream:
        async with self._create_slots:
            stream = choose_stream_key(now(), replicas, is_shared=is_shared)
            config = self.build_config(stream.key, replicas, 1 + secrets.randbelow(1000))
            request = asyncio.ensure_future(self._create_placed(config))
            await asyncio.wait([request], timeout=STUCK_S)
        try:
            answer = await request
            if needs_all:
                await self._wait_for_replicas(to_reply(answer, StreamInfo), replicas)
        except Unavailable:
            self.discard(stream.key)  # the stream may exist even though the request failed
            raise
        return stream

    async def _wait_for_replicas(self, info: StreamInfo, replicas: int) -> None:
        """Wait until this many servers hold a new stream. Raises Unavailable.

        JetStream may assign a replica to a server that has just stopped. When that server returns,
        it does not count toward the majority until it has caught up.
        """
        deadline = time.monotonic() + _REPLICAS_S
        backoff = Backoff(_POLL_S, _POLL_MAX_S)
        while not is_held_by(info, replicas):
            if info.config.num_replicas < replicas or time.monotonic() >= deadline:
                raise Unavailable(f"Fewer than {replicas} servers hold the new log.")
            await asyncio.sleep(backoff.take())
            answer = await self._connection.ask(
                f"STREAM.INFO.{info.config.name}", None, _REPLICAS_S
            )
            info = to_reply(answer, StreamInfo)

    def discard(self, key: str) -> None:
        """Try once to delete a stream that the catalog will never record."""

        async def delete() -> None:
            with suppress(Unavailable):
                await self._streams.request_deletion(key)

        task = asyncio.create_task(delete())
        self._deletions.add(task)
        task.add_done_callback(self._deletions.discard)

    async def is_empty(self, key: str) -> bool:
        """Return True if a stream exists, has a leader and has no message."""
        try:
            name = f"{self._streams.prefix}-{key}"
            answer = await self._connection.ask(f"STREAM.INFO.{name}", None, _LEADER_S / 2)
            info = to_reply(answer, StreamInfo)
        except Unavailable:
            return False
        return has_majority(info) and not info.state.last_seq

    def build_config(self, key: str, replicas: int, placed_as: int) -> NewStreamConfig:
        """Return a new stream's settings. With zones, it is placed like the store `placed_as`."""
        prefix = self._streams.prefix
        config: NewStreamConfig = {
            "name": f"{prefix}-{key}",
            "description": "a period of a log",
            "subjects": [f"{prefix}.log.{key}"],
            "retention": "limits",
            "storage": "file",
            "num_replicas": replicas,
            "discard": "new",
            "max_msg_size": _MESSAGE_BYTES_MAX,
            "allow_direct": True,
            "deny_delete": True,
            "republish": {"src": f"{prefix}.log.{key}", "dest": f"{prefix}.new.{key}"},
        }
        if self._placement.has_zones:
            hosts = self._placement.pick_log_hosts(placed_as, replicas)
            config["placement"] = build_placement(hosts, self._placement.nodes)
        return config

    async def ensure(self, name: str, config: NewStreamConfig) -> dict[str, str]:
        """Create a stream unless it exists, and return its metadata. Raises Unavailable."""
        deadline = asyncio.get_running_loop().time() + 3 * API_S
        while True:
            try:
                info = await self._find_or_create(name, config)
                return to_reply(info["config"], StreamConfig).metadata
            except Unavailable as error:  # the leader changed, or another node created the log
                if asyncio.get_running_loop().time() > deadline:
                    raise
                logger.debug("Cannot create the log %s yet: %s", name, error)
                await asyncio.sleep(0.05)

    async def _find_or_create(self, name: str, config: NewStreamConfig) -> dict[str, object]:
        try:
            return await self._connection.ask(f"STREAM.INFO.{name}", timeout_s=_LEADER_S)
        except StreamError as error:
            if error.number != NO_STREAM:
                raise
        return await self._create_placed(config)

    async def _create_placed(self, config: NewStreamConfig) -> dict[str, object]:
        if "placement" in config:
            if info := await self._try_create(config):
                return info
            # some chosen nodes are down: use any nodes, and let `moving_logs` spread the log later
            config = {**config, "placement": None}
        return await self._create_anywhere(config)

    async def _create_anywhere(self, config: NewStreamConfig) -> dict[str, object]:
        """Create a log with as many replicas as possible, and at least a majority of those wanted.

        JetStream assigns a replica to a server that is down only if the meta leader has seen that
        server since the leader started. `moving_logs` adds the other replicas later.
        """
        count = config["num_replicas"]
        if info := await self._try_create(config):
            self._refusals.pop(count, None)
            return info
        if self._record_refusal(count):
            for fewer in range(count - 1, count // 2, -1):
                if info := await self._try_create({**config, "num_replicas": fewer}):
                    logger.log(
                        logging.WARNING if "metadata" in config else logging.DEBUG,
                        "%s has %d of its %d replicas until the missing nodes are back.",
                        config["description"],
                        fewer,
                        count,
                    )
                    return info
        raise Unavailable(
            f"Too few nodes are available for {config['description']}, which needs "
            f"{count // 2 + 1} that are not drained. Start the nodes that are down."
        )

    def _record_refusal(self, count: int) -> bool:
        """Record that a log of `count` replicas was refused. Return True to try fewer.

        Other nodes create most streams, so an earlier refusal may be from an outage that has ended.
        """
        now, previous = time.monotonic(), self._refusals.get(count)
        has_enough_nodes = self.count_running_nodes() >= count
        first = previous.first if previous else now
        if previous and has_enough_nodes:
            is_lasting = previous.last - previous.first >= _RUNNING_SERVERS_S  # as on a full disk
            is_same_cause = previous.has_enough_nodes and (
                is_lasting or now - previous.last < _SERIES_S
            )
            first = first if is_same_cause else now
        self._refusals[count] = _Refusals(first, now, has_enough_nodes)
        return now - first >= (_RUNNING_SERVERS_S if has_enough_nodes else _SERVERS_S)

    async def _try_create(self, config: NewStreamConfig) -> dict[str, object] | None:
        """Create a stream; returns None if JetStream has too few servers for it."""
        try:
            return await self._connection.ask(f"STREAM.CREATE.{config['name']}", config)
        except StreamError as error:
            if error.number != NO_SERVERS:
                raise
            logger.debug("Cannot create the log %s yet: %s", config["name"], error)
            return None
