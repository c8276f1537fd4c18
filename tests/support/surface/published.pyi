# The binding surface of `import pyesdb`, sync half. The repository keeps a copy (tests/support/surface/api.pyi); `make check` compares the package with
# that copy (stubtest or equal), and the copy with this file where it is present.
# Only Database, Store, Events, Follower, Consumer and Loaded have an Async twin (AsyncDatabase from open_async(...), which can be awaited or
# entered; AsyncStore, ...); every other class is shared and wholly synchronous. Never awaited in the twins: store, read, read_all, streams, follow,
# consume, parked, audit, handling (an async context manager), ack, ack_until, nack, stop, attributes. Everything else in the twins is a coroutine;
# iterators are async iterators.
# Durations are seconds (float) or timedelta. `timeout` is this call's deadline (None = the store's setting), except: in create_store, update_store
# and save_template it is the setting; in open() the default of that setting; in get() the longest wait (None = no limit; None is returned when it passes).
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from enum import Enum, StrEnum
from os import PathLike
from types import TracebackType
from typing import Any, Generic, Literal, Self, TypedDict, TypeVar, Unpack, overload
from uuid import UUID

T = TypeVar("T")
S = TypeVar("S")
Duration = float | timedelta

class StreamState(Enum):
    ANY = ...
    NO_STREAM = ...
    EXISTS = ...

ExpectedVersion = int | StreamState

class Token:                              # comparable within one incarnation; what at_least= takes and a client sends along
    incarnation: int
    applied: int
    @classmethod
    def parse(cls, text: str) -> Self: ...        # of str(token)

class Cursor:                             # what projections and followers keep; one of another incarnation raises HistoryChanged
    incarnation: int
    position: int
    @classmethod
    def parse(cls, text: str) -> Self: ...

StreamVersion = int | Literal[StreamState.NO_STREAM]

class NewEvent:
    type: str
    data: bytes
    metadata: Mapping[str, Any]
    tags: tuple[str, ...]
    id: UUID
    time: datetime | None
    content_type: str
    def __init__(self, type: str, data: Any = None, *, metadata: Mapping[str, Any] | None = None, tags: Iterable[str] = (),
                 id: UUID | None = None, time: datetime | None = None, content_type: str | None = None) -> None: ...
    def caused_by(self, event: RecordedEvent) -> NewEvent: ...
    @classmethod
    def from_cloudevent(cls, source: Mapping[str, Any] | bytes) -> NewEvent: ...

class RecordedEvent:                      # frozen, picklable; id, created, time, tags, metadata, body are computed when asked for
    store: str
    stream: str
    version: int
    position: int
    id: UUID
    type: str
    data: bytes
    metadata: Mapping[str, Any]
    tags: tuple[str, ...]
    content_type: str
    created: datetime                     # when recorded, UTC, microseconds, never decreasing in a store
    time: datetime                        # when it happened: as given, else created
    body: Any                             # the registered type's object, when the store was opened with types=
    cursor: Cursor
    def json(self) -> Any: ...
    def decode(self, type: type[T]) -> T: ...
    def to_cloudevent(self) -> dict[str, Any]: ...

class Append:
    def __init__(self, stream: str | None, events: Any, *, expected: ExpectedVersion = ...) -> None: ...

class AppendResult:
    stream: str
    version: int | None                   # last event's; None when nothing was stored and there is no stream
    position: int | None
    first_version: int | None
    first_position: int | None
    count: int
    duplicate: bool                       # the answer comes from an earlier identical call
    token: Token

class AppendManyResult:
    results: tuple[AppendResult, ...]
    position: int | None
    duplicate: bool
    token: Token

class Selector:                           # combine with & and |
    def __and__(self, other: Selector) -> Selector: ...
    def __or__(self, other: Selector) -> Selector: ...

class select:                             # namespace
    everything: Selector
    @staticmethod
    def stream(stream: str) -> Selector: ...                 # "$all" = everything
    @staticmethod
    def event_type(*types: str) -> Selector: ...             # any of
    @staticmethod
    def tags(*tags: str) -> Selector: ...                    # all of
    @staticmethod
    def pattern(*, stream: str | None = None, type: str | None = None) -> Selector: ...   # * matches any run of characters
    @staticmethod
    def payload(fields: Mapping[str, Any]) -> Selector: ...  # {"customer.id": 42}: all equal

def Query(items: Iterable[Selector] = ()) -> Selector: ...                                        # DCB names for the same thing: items OR
def QueryItem(*, types: Iterable[str] = (), tags: Iterable[str] = ()) -> Selector: ...             # types OR, tags AND

class AppendCondition:
    def __init__(self, fail_if_events_match: Selector, *, after: int | None = None) -> None: ...

class Events(Iterator[RecordedEvent]):    # its end is fixed when the read starts; a context manager
    version: StreamVersion                # of the stream, at that moment (read of one stream only)
    head: int                             # position for `after=` of a condition: the store's head in the read's own snapshot; the last returned position if `limit` cut it
    def to_list(self) -> list[RecordedEvent]: ...
    def first(self) -> RecordedEvent | None: ...
    def close(self) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, t: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None) -> None: ...
    def __next__(self) -> RecordedEvent: ...

class Follower(Iterator[RecordedEvent]):
    position: int                         # last position examined, selected or not: where to resume
    cursor: Cursor
    caught_up: bool
    lag: int
    def get(self, timeout: Duration | None = None) -> RecordedEvent | None: ...
    def stop(self) -> None: ...           # from any thread or a signal handler
    def __enter__(self) -> Self: ...
    def __exit__(self, t: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None) -> None: ...
    def __next__(self) -> RecordedEvent: ...

class DeliveredEvent(RecordedEvent):
    attempt: int                          # 1 = first delivery; disconnects count
    last_reason: str

class Consumer(Iterator[DeliveredEvent]):
    def handling(self, event: DeliveredEvent) -> Any: ...    # block: ack if it ends well; on an exception nack "retry" with it as reason, logged
    def ack(self, event: DeliveredEvent | Iterable[DeliveredEvent]) -> None: ...
    def ack_until(self, event: DeliveredEvent) -> None: ...
    def nack(self, event: DeliveredEvent, action: Literal["retry", "park", "skip"] = "retry", *, reason: str = "", delay: Duration | None = None) -> None: ...
    def flush(self) -> None: ...          # what was acked or nacked is durable when it returns
    def get(self, timeout: Duration | None = None) -> DeliveredEvent | None: ...
    def run(self, handler: Callable[[DeliveredEvent], Any], *, workers: int = 1) -> None: ...
    def stop(self) -> None: ...
    def __enter__(self) -> Self: ...
    def __exit__(self, t: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None) -> None: ...
    def __next__(self) -> DeliveredEvent: ...

class SubscriptionSettings(TypedDict, total=False):
    max_retries: int                      # 10, then on_poison
    ack_timeout: Duration                 # 30 s
    window: int                           # 512 in flight over all consumers
    order: Literal["stream", "none"]      # default "stream": per-stream order, also across retries
    on_poison: Literal["park_stream", "park_event"]   # default park_stream with order "stream" (later events of that stream wait behind it), else park_event

class SubscriptionInfo:
    name: str
    select: Selector
    settings: SubscriptionSettings
    position: int
    lag: int
    in_flight: int
    parked: int
    consumers: int
    oldest_unacked: datetime | None

class ParkedEvent:
    event: RecordedEvent
    attempts: int
    reason: str
    parked: datetime

class StreamInfo:
    stream: str
    version: int
    first_version: int
    state: Literal["active", "deleted", "tombstoned"]
    count: int
    created: datetime
    updated: datetime
    max_age: timedelta | None
    max_count: int | None
    custom: Mapping[str, Any]

class Snapshot:
    source: str
    stream: str
    version: int
    data: bytes
    metadata: Mapping[str, Any]
    created: datetime
    def json(self) -> Any: ...
    def decode(self, type: type[T]) -> T: ...

class Loaded:
    snapshot: Snapshot | None
    events: Events
    version: StreamVersion

class Store:
    id: str
    def append(self, stream: str | None, events: Any, *, expected: ExpectedVersion = ..., condition: AppendCondition | None = None,
               command_id: UUID | None = None, tracking: tuple[str, int] | None = None, timeout: Duration | None = None) -> AppendResult: ...
    def append_many(self, appends: Iterable[Append], *, condition: AppendCondition | None = None, command_id: UUID | None = None,
                    tracking: tuple[str, int] | None = None, timeout: Duration | None = None) -> AppendManyResult: ...
    def read(self, stream: str, *, from_version: int | None = None, to_version: int | None = None, as_of: int | datetime | None = None,
             limit: int | None = None, backwards: bool = False, missing_ok: bool = False, consistency: Literal["local", "linearizable"] = "local",
             at_least: Token | int | None = None, timeout: Duration | None = None) -> Events: ...
    def read_all(self, *, after: int = 0, before: int | None = None, as_of: int | datetime | None = None, select: Selector | None = None,
                 limit: int | None = None, backwards: bool = False, system: bool = False, consistency: Literal["local", "linearizable"] = "local",
                 at_least: Token | int | None = None, timeout: Duration | None = None) -> Events: ...
    def outcome(self, command_id: UUID) -> AppendResult | AppendManyResult | Literal["not applied"] | None: ...
    # the result if it succeeded; "not applied" if a refusal is recorded; None if nothing is recorded: it may still arrive until 120 s of store time
    # after the call, or its record is older than dedup_window
    def tracked(self, source: str) -> int | None: ...
    def version(self, stream: str) -> StreamVersion: ...
    def exists(self, stream: str) -> bool: ...
    def streams(self, *, prefix: str | None = None, after: str | None = None, limit: int | None = None, system: bool = False) -> Iterator[str]: ...
    def stream_info(self, stream: str) -> StreamInfo: ...
    def delete_stream(self, stream: str, *, expected: ExpectedVersion = ..., timeout: Duration | None = None) -> StreamInfo: ...
    def tombstone_stream(self, stream: str, *, expected: ExpectedVersion = ..., timeout: Duration | None = None) -> StreamInfo: ...
    def truncate_stream(self, stream: str, *, before_version: int, timeout: Duration | None = None) -> StreamInfo: ...
    def set_stream_metadata(self, stream: str, *, max_age: Duration | None = ..., max_count: int | None = ..., custom: Mapping[str, Any] | None = ...) -> StreamInfo: ...
    def scavenge(self, *, on_progress: Callable[[int, int], None] | None = None) -> ScavengeResult: ...
    def record_snapshot(self, source: str, stream: str, version: int, data: Any, metadata: Mapping[str, Any] | None = None) -> Snapshot: ...
    def read_snapshot(self, source: str, stream: str, version: int | None = None) -> Snapshot: ...
    def list_snapshots(self, source: str | None = None, stream: str | None = None) -> list[Snapshot]: ...
    def delete_snapshot(self, source: str, stream: str, version: int | None = None) -> None: ...
    def load(self, stream: str, *, source: str | None = None, to_version: int | None = None) -> Loaded: ...
    def follow(self, select: Selector | None = None, *, after: int | Cursor | Literal["end"] = 0, system: bool = False) -> Follower: ...
    def save_subscription(self, name: str, select: Selector, *, after: int | Literal["end"] = 0, exist_ok: bool = False, **settings: Unpack[SubscriptionSettings]) -> SubscriptionInfo: ...
    def update_subscription(self, name: str, **settings: Unpack[SubscriptionSettings]) -> SubscriptionInfo: ...
    def remove_subscription(self, name: str, *, missing_ok: bool = False) -> None: ...
    def reset_subscription(self, name: str, *, after: int | Literal["end"]) -> SubscriptionInfo: ...
    def subscriptions(self) -> list[SubscriptionInfo]: ...
    def subscription_info(self, name: str) -> SubscriptionInfo: ...
    def consume(self, name: str, *, window: int | None = None) -> Consumer: ...
    def parked(self, name: str, *, after: int = 0, limit: int | None = None) -> Iterator[ParkedEvent]: ...
    def replay_parked(self, name: str, positions: Iterable[int] | None = None) -> int: ...
    def discard_parked(self, name: str, positions: Iterable[int] | None = None) -> int: ...
    def handle(self, decider: Decider[S], target: str | Selector, decide: Callable[[S], Any], *, retries: int = 3, snapshot_every: int | None = None,
               command_id: UUID | None = None, timeout: Duration | None = None) -> Handled[S]: ...
    def info(self) -> StoreInfo: ...
    def stats(self) -> StoreStats: ...
    def verify(self, *, on_progress: Callable[[int, int], None] | None = None) -> VerifyResult: ...

class StoreStatus(StrEnum):
    STARTING = "starting"
    RUNNING = "running"
    FROZEN = "frozen"
    STOPPING = "stopping"
    STOPPED = "stopped"
    FAILED = "failed"

class StoreSettings(TypedDict, total=False):
    timeout: Duration                     # 15 s; more than 120 is refused: "seconds, not milliseconds"
    durability: Literal["fsync", "os"]
    replicas: int
    max_events: int
    max_bytes: int
    max_streams: int
    max_event_bytes: int                  # 1 MiB       } defaults and ceilings:
    max_append_events: int                # 10 000      } settings may only lower them
    max_age: Duration                     # default retention of streams
    max_count: int
    snapshots_keep: int
    dedup_window: Duration                # 15 min of the store's clock, at least 10
    max_append_bytes: int                 # 4 MiB per call as encoded, in every mode
    indexed_payload: Sequence[str]
    idle_close_after: Duration
    trash_keep: Duration                  # 24 h
    description: str
    tags: Sequence[str]

class ServerSettings(StoreSettings, total=False):         # open(config=), the file, PYESDB_*
    max_stores: int
    max_open_stores: int

class StoreConfig:                        # an attribute for every setting, effective values; plus:
    data_dir: str                         # where this store lives, really
    def origin(self, key: str) -> Literal["default", "server", "template", "store"]: ...

class StoreInfo:
    store_id: str
    incarnation: int
    status: StoreStatus
    reason: str
    config: StoreConfig
    template: str | None
    created: datetime
    stale_since: datetime | None          # only without a quorum, when the caller allowed a local answer

class StoreStats:
    events: int
    streams: int
    bytes: int
    position: int
    snapshots: int
    subscriptions: int

class TrashedStore:
    store_id: str
    incarnation: int
    removed: datetime
    expires: datetime
    bytes: int

class Database:
    def store(self, store_id: str | None = None, *, types: EventTypes | None = None) -> Store: ...
    def create_store(self, store_id: str, *, exist_ok: bool = False, template: str | None = None, **settings: Unpack[StoreSettings]) -> Store: ...
    def remove_store(self, store_id: str, *, missing_ok: bool = False, purge: bool = False) -> None: ...
    def recover_store(self, store_id: str, *, as_: str | None = None) -> Store: ...
    def trash(self) -> list[TrashedStore]: ...
    def list_stores(self, *, prefix: str | None = None, tags: Iterable[str] | None = None, system: bool = False) -> dict[str, StoreInfo]: ...
    def get_store_status(self, store_id: str) -> StoreStatus: ...
    def get_store_config(self, store_id: str) -> StoreConfig: ...
    def update_store(self, store_id: str, **settings: Unpack[StoreSettings]) -> StoreConfig: ...
    def freeze_store(self, store_id: str) -> None: ...
    def thaw_store(self, store_id: str) -> None: ...
    def store_stats(self, store_id: str) -> StoreStats: ...
    def save_template(self, name: str, **settings: Unpack[StoreSettings]) -> None: ...
    def templates(self) -> dict[str, StoreSettings]: ...
    def remove_template(self, name: str) -> None: ...
    def backup_store(self, store_id: str, path: str | PathLike[str], *, on_progress: Callable[[int, int], None] | None = None) -> BackupInfo: ...
    def restore_backup(self, path: str | PathLike[str], *, as_: str | None = None, on_progress: Callable[[int, int], None] | None = None) -> Store: ...
    def copy_store(self, source: str, target: str, *, select: Selector | None = None, as_of: int | datetime | None = None) -> Store: ...
    def audit(self, *, after: int = 0, store_id: str | None = None) -> Iterator[RecordedEvent]: ...
    def close(self) -> None: ...          # idempotent
    def __enter__(self) -> Self: ...
    def __exit__(self, t: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None) -> None: ...

def open(target: str | PathLike[str] | None = None, *, create: bool = True, read_only: bool = False, exclusive: bool = False,
         durability: Literal["fsync", "os"] = "fsync", timeout: Duration = 15.0, config: Mapping[str, Any] | str | PathLike[str] | None = None) -> Database: ...

# Toolkit
class EventTypes:
    def add(self, type: type[Any], *, name: str | None = None, version: int = 1) -> None: ...
    def upcast(self, name: str, *, from_version: int) -> Callable[[Callable[[dict[str, Any]], dict[str, Any]]], Any]: ...

class Decider(Generic[S]):
    def __init__(self, *, initial: Callable[[], S], evolve: Callable[[S, Any], S]) -> None: ...

class Handled(Generic[S]):
    state: S
    result: AppendResult | AppendManyResult
    retries: int

class ScavengeResult:
    events: int                           # removed
    bytes: int                            # given back

class Problem:
    where: str                            # file, stream, position, index...
    what: str
    advice: str

class VerifyResult:
    ok: bool
    events: int
    streams: int
    entries: int
    problems: tuple[Problem, ...]

class BackupInfo:
    path: str
    store_id: str
    incarnation: int
    position: int
    bytes: int
    sha256: str

# Errors: the tree stands in API.md; fields that callers use:
class PyesdbError(Exception):
    code: str
    retryable: bool
    retry_after: float | None

class RequestError(PyesdbError, ValueError): ...
class ConflictError(PyesdbError): ...
class NotFound(PyesdbError, LookupError): ...
class Unavailable(PyesdbError): ...
class Ended(PyesdbError): ...
class Fault(PyesdbError): ...

class LimitExceeded(RequestError):
    limit: int
    value: int
    setting: str

class WrongExpectedVersion(ConflictError):
    stream: str
    expected: ExpectedVersion
    actual: StreamVersion

class ConditionFailed(ConflictError):
    position: int                         # of an event that matched

class TrackingConflict(ConflictError):
    source: str
    position: int
    recorded: int

class OutcomeUnknown(PyesdbError):
    command_id: UUID

class DatabaseLocked(Unavailable):
    pid: int
    host: str
    command: str
