"""The replies of nats-server, with the fields that a node reads. They keep nats-server's names.

nats-server omits a field that has its zero value, and may write an empty list as null. A field
is required here only if its default would be mistaken for a fact, such as "the log is empty".
"""

from contextlib import suppress
from functools import cached_property

import msgspec
from msgspec import Struct, field

from pyesdb.model.errors import Unavailable
from pyesdb.model.formats.encoding import is_array, is_object
from pyesdb.runtime.telemetry.log import logger


def to_reply[R](answer: object, kind: type[R]) -> R:
    """Convert decoded JSON, where null means absent. Raises Unavailable."""
    with suppress(msgspec.ValidationError):  # nulls are rare, and a list of streams is long
        return msgspec.convert(answer, kind)
    try:
        return msgspec.convert(_drop_nulls(answer), kind)
    except msgspec.ValidationError as error:
        logger.warning("The log server's reply is not understood as %s: %s", kind.__name__, error)
        raise Unavailable(f"The log server's reply is not understood: {error}.") from None


def _drop_nulls(value: object) -> object:
    if is_object(value):
        return {key: _drop_nulls(item) for key, item in value.items() if item is not None}
    return [_drop_nulls(item) for item in value] if is_array(value) else value


# -- the JetStream API


class ApiError(Struct):
    """Why JetStream has refused a request."""

    err_code: int = 0
    description: str = "an error"


class PublishAck(Struct):
    """The reply to a published message: its number, or the reason for refusing it."""

    seq: int = 0
    error: ApiError | None = None


def to_ack(answer: bytes) -> PublishAck:
    """Decode the reply to a published message. Raises Unavailable."""
    ack = to_reply(msgspec.json.decode(answer), PublishAck)
    if ack.error is None and not ack.seq:
        raise Unavailable("The log server has neither acknowledged nor refused the entry.")
    return ack


class StoredMessage(Struct):
    """A message in the reply to STREAM.MSG.GET."""

    time: str
    data: bytes = b""


class Peer(Struct):
    """A follower in a Raft group, as the group's leader sees it."""

    name: str = ""
    peer: str = ""
    """The server's id in the group."""
    current: bool = False
    offline: bool = False
    active: int = 0
    """The time since its last answer (ns); 0 if it has never answered."""
    lag: int = 0


class StreamPlacement(Struct):
    """The tags that a server needs to hold a stream."""

    tags: list[str] = []


class GroupOrigin(Struct):
    """The settings to which a stream returns if a change of its replicas is cancelled."""

    placement: StreamPlacement = field(default_factory=StreamPlacement)


class DesiredGroup(Struct):
    """The servers that a stream has when a change of its replicas has ended."""

    replicas: list[Peer] = []
    origin: GroupOrigin = field(default_factory=GroupOrigin)


class RaftGroup(Struct):
    """The Raft group of a stream, or of all servers."""

    leader: str = ""
    leader_since: str = ""
    """Only the leader itself reports this."""
    replicas: list[Peer] = []
    cluster_size: int = 0
    """Only the group of all servers has this."""
    desired: DesiredGroup | None = None
    """Present while JetStream adds or removes replicas."""


class StreamConfig(Struct):
    """The settings of a stream."""

    name: str = ""
    num_replicas: int = 1
    metadata: dict[str, str] = {}
    placement: StreamPlacement = field(default_factory=StreamPlacement)


class StreamState(Struct):
    """The contents of a stream."""

    last_seq: int
    messages: int = 0
    bytes: int = 0
    first_seq: int = 0
    first_ts: str = ""


class StreamInfo(Struct, dict=True):
    """The reply to STREAM.INFO."""

    state: StreamState
    whole_config: dict[str, object] = field(name="config", default={})
    """All settings, because STREAM.UPDATE resets those that it does not repeat."""
    created: str = ""
    cluster: RaftGroup | None = None
    """None in a single-node cluster."""
    incarnation: int | None = None
    """The store that owns the stream. `StreamManager.fetch_infos` adds it, not nats-server."""

    @cached_property
    def config(self) -> StreamConfig:
        """The settings that a node reads."""
        return to_reply(self.whole_config, StreamConfig)

    @property
    def group(self) -> RaftGroup:
        """The stream's Raft group, which is empty in a single-node cluster."""
        return self.cluster or RaftGroup()


class StreamList(Struct):
    """A page of the reply to STREAM.LIST."""

    total: int
    limit: int
    streams: list[StreamInfo] = []
    missing: list[str] = []
    """The streams that did not answer."""


class StreamNames(Struct):
    """A page of the reply to STREAM.NAMES."""

    total: int
    streams: list[str] = []


# -- the monitoring port


class JetStreamConfig(Struct):
    """The JetStream settings of a server."""

    max_storage: int | None = None
    sync_always: bool = False


class StreamDetail(Struct):
    """A server's replica of a stream."""

    name: str
    state: StreamState
    cluster: RaftGroup = field(default_factory=RaftGroup)
    stream_raft_group: str = ""


class Account(Struct):
    """The streams of an account."""

    stream_detail: list[StreamDetail] = []


class JetStreamState(Struct):
    """The reply to /jsz."""

    disabled: bool = False
    storage: int = 0
    config: JetStreamConfig | None = None
    meta_cluster: RaftGroup = field(default_factory=RaftGroup)
    account_details: list[Account] = []

    @property
    def streams(self) -> list[StreamDetail]:
        """The streams of all accounts. Only /jsz?streams=true lists them."""
        return [stream for account in self.account_details for stream in account.stream_detail]


class Route(Struct):
    """A connection to another server."""

    remote_id: str = ""
    remote_name: str = ""
    """Empty until the handshake is complete."""
    ip: str = ""
    start: str = ""


class Routes(Struct):
    """The reply to /routez."""

    routes: list[Route] = []


class HealthError(Struct):
    """A problem that a server's health check reports."""

    error: str = ""


class Health(Struct):
    """The reply to /healthz?details=true."""

    errors: list[HealthError] = []


class ServerIdentity(Struct):
    """The reply to /varz."""

    server_name: str = ""
    config_digest: str = ""
    version: str = ""
