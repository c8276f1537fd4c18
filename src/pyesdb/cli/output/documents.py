"""The documents that commands print under --json. `pyesdb schema` generates their schemas.

`Document.of` builds most documents from public structs. Each `JsonCommand` declares its type.
"""

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Literal, Self, TypeVar

import msgspec
from msgspec import UNSET, UnsetType

import pyesdb
from pyesdb.model.results import MemberState

T = TypeVar("T")
Status = pyesdb.StoreStatus
OptionalField = T | UnsetType | None
"""A field that only some documents of a command have."""


class Document(msgspec.Struct, forbid_unknown_fields=True):
    """One JSON object. A field that is UNSET is not printed."""

    @classmethod
    def of(cls, result: object, **fields: Any) -> Self:
        """Build a document from `fields`, taking the other fields from `result` by name."""
        names = [name for name in cls.__struct_fields__ if name not in fields]
        return cls(
            **{name: getattr(result, name) for name in names if hasattr(result, name)}, **fields
        )


class Event(Document):
    """A recorded event. It has `data` if the content is JSON, and otherwise `data_base64`."""

    position: int
    stream: str
    version: int
    type: str
    id: str
    created: datetime
    time: datetime
    tags: tuple[str, ...]
    metadata: Mapping[str, Any]
    content_type: str
    data: Any = UNSET
    data_base64: OptionalField[str] = UNSET


class Appended(Document):
    """The result of an append."""

    stream: str
    version: int | None
    position: int | None
    first_version: int | None
    first_position: int | None
    count: int
    duplicate: bool
    token: str


class ConvertedPosition(Document):
    """The store position that corresponds to a position in KurrentDB's $all."""

    position: int


class Version(Document):
    """The version of the package."""

    version: str


class Subscriber(Document):
    """The progress of a persistent subscription."""

    subscription: str
    lag: int
    in_flight: int
    parked: int
    consumers: int
    deferred: int


class StoreActivity(Document):
    """A store's statistics, and its events per second since the previous document."""

    store: str
    status: Status
    events: int
    events_per_second: float | None
    streams: int
    bytes: int
    file_bytes: int
    subscriptions: list[Subscriber]


class ClientActivity(Document):
    """A client of the server."""

    client: str
    address: str
    version: str
    connected: datetime
    calls: int
    calls_per_second: float | None


class Activity(Document):
    """The activity of all stores and clients at one point in time."""

    time: datetime
    stores: list[StoreActivity]
    clients: list[ClientActivity]


class Serving(Document):
    """The address of a server that is ready."""

    url: str


class LocalNode(Document):
    """A node of a cluster on this machine. The last document has the whole cluster's URL."""

    url: str
    name: OptionalField[str] = UNSET
    pid: OptionalField[int] = UNSET


class InitializedNode(Document):
    """The folder of a node. `written`: the files that this run created or changed."""

    name: str
    folder: str
    expires: datetime
    written: list[str]


class InitializedCluster(Document):
    """The folders of a cluster. An administrator connects with `url` and `token_file`."""

    cluster: str
    url: str
    token_file: str
    nodes: list[InitializedNode]


class ClusterNode(Document):
    """A node of a cluster. Its clock is ahead by at least `clock_offset` seconds.

    `left` counts the stores that a drained node still has. `zone` is empty if the node has none.
    `machine` is the newest machine version that the node supports. `state` says whether the node is
    being added or removed. `nats_version` is the release of its nats-server, or empty if unknown.
    """

    node: str
    address: str
    running: bool
    silent_since: datetime | None
    version: str
    clock_offset: float
    problem: str
    left: int | None
    zone: str
    machine: int | None
    state: MemberState
    nats_version: str


class AddedNodes(Document):
    """Nodes that join a cluster. `joining` lists the nodes that are not members yet.

    `nodes`: the `--nodes` to start them with. `folders`: their folders, if `--folder` was given.
    `updated`: the other nodes whose settings files got the new list.
    """

    cluster: str
    added: list[str]
    joining: list[str]
    nodes: str
    folders: list[InitializedNode]
    updated: list[str]


class RemovedNodes(Document):
    """Nodes that have left a cluster. `nodes`: the remaining members, as a value for `--nodes`.

    `updated`: the nodes whose settings files got the new list.
    """

    cluster: str
    removed: list[str]
    nodes: str
    updated: list[str]


class DrainedNode(Document):
    """A node that was drained, or whose drain was undone."""

    node: str
    drained: bool


class UpgradedCluster(Document):
    """The machine version of a cluster before and after `cluster upgrade`."""

    raised: bool
    before: int
    machine: int


class ClusterCopy(Document):
    """A store's replica on one node. `equal` is None if there is no replica to compare it with."""

    node: str
    entry: int
    lag: int
    equal: bool | None
    problem: str
    remedy: str


class ClusterStore(Document):
    """A store of a cluster: the entries in its log, and its replicas on the running nodes.

    `hosts` lists the nodes that should have a replica. A store that is `asleep` has no leader until
    its next write. `shared_stream` is empty if the store has its own Raft group, or is asleep.
    """

    store: str
    incarnation: int
    ok: bool
    leader: str
    first: int
    last: int
    log_bytes: int
    copies: list[ClusterCopy]
    problem: str
    hosts: list[str]
    asleep: bool
    shared_stream: str


class ClusterStatus(Document):
    """Whether all nodes of a cluster run and have the same stores.

    `warnings` concern zones, missing replicas, certificates and shared streams. They do not affect
    `ok`. `machine` is the machine version in use. `awake` counts the awake stores except the
    catalog, and is None on earlier releases. `sharing` counts the awake stores that share a Raft
    group. `former_servers` counts the log servers of former nodes that are still voters.
    """

    cluster: str
    ok: bool
    problem: str
    nodes: list[ClusterNode]
    stores: list[ClusterStore]
    warnings: list[str]
    machine: int
    awake: int | None
    sharing: int
    former_servers: int


class StreamName(Document):
    """A stream."""

    stream: str


class StreamInfo(Document):
    """Everything about a stream except its events; `max_age` in seconds."""

    stream: str
    state: Literal["active", "deleted", "tombstoned"]
    version: int
    first_version: int
    count: int
    created: datetime
    updated: datetime
    max_age: float | None
    max_count: int | None
    custom: Mapping[str, Any]
    revision: int


class RecoveredStream(Document):
    """The number of events that are visible again, and the losses.

    `reclaimed` events were lost to a scavenge, and `expired` events are hidden by retention.
    """

    stream: str
    events: int
    first_version: int
    reclaimed: int
    expired: int
    snapshots_dropped: int
    deadlines_cancelled: bool


class Snapshot(Document):
    """A snapshot. It has `data` if the content is JSON, and otherwise `data_base64`."""

    source: str
    stream: str
    version: int
    created: datetime
    metadata: Mapping[str, Any]
    data: Any = UNSET
    data_base64: OptionalField[str] = UNSET


class SnapshotDeleted(Document):
    """A deleted snapshot. `version` is None if all versions were deleted."""

    source: str
    stream: str
    version: int | None
    deleted: Literal[True]


class Store(Document):
    """A store. With --idle-for, `written` is the time of its last event."""

    store: str
    status: Status
    created: datetime
    written: OptionalField[datetime] = UNSET


class StoreState(Document):
    """The status of a store."""

    store: str
    status: Status


class Removed(Document):
    """A store that was removed. `purged`: it cannot be recovered.

    `erased`: no file of the database has its data. In a cluster, all nodes have confirmed that.
    `kept_by_backup`: a bucket may still have its data.
    """

    store: str
    removed: Literal[True]
    purged: bool
    erased: bool
    kept_by_backup: bool | UnsetType = UNSET


class Recovered(Document):
    """A store that was recovered from the trash."""

    store: str
    incarnation: int
    status: Status


class Rekeyed(Document):
    """The result of `store rekey`. `rekeyed` is false if the store already had this key."""

    store: str
    rekeyed: bool


class Trashed(Document):
    """A store in the trash."""

    store: str
    incarnation: int
    removed: datetime
    expires: datetime
    bytes: int


class Setting(Document):
    """The value of a setting, and the layer that it comes from."""

    value: Any
    origin: str


class StoreSettings(Document, kw_only=True):
    """Settings of a store by name."""

    store: str
    data_dir: OptionalField[str] = UNSET
    settings: dict[str, Setting]
    template: OptionalField[str] = UNSET


class Settings(Document, kw_only=True):
    """All settings by name, either for new stores or for one store."""

    store: OptionalField[str] = UNSET
    data_dir: OptionalField[str] = UNSET
    encryption: OptionalField[bool] = UNSET
    unknown_variables: OptionalField[dict[str, str]] = UNSET
    settings: dict[str, Setting]


class Template(Document):
    """A template."""

    template: str
    settings: Mapping[str, Any]


class TemplateRemoved(Document):
    """A template that was removed."""

    template: str
    removed: Literal[True]


class Cleaned(Document):
    """What a clean-up did with a store, would do, or failed to do (`error`)."""

    store: str
    action: Literal["freeze", "remove"]
    done: bool
    created: datetime
    written: datetime
    error: str


class Backup(Document, kw_only=True):
    """A backup. With --all, `error` explains a failure, and `deleted` lists the rotated backups.

    `unchanged`: the store was not copied, and `path` is a hard link to its previous backup.
    `stale`: the backup may lack acknowledged events.
    """

    store: str
    path: str | None
    incarnation: OptionalField[int] = UNSET
    position: int | None
    bytes: OptionalField[int] = UNSET
    sha256: OptionalField[str] = UNSET
    deleted: tuple[str, ...] | UnsetType = UNSET
    error: str | UnsetType = UNSET
    unchanged: bool | UnsetType = UNSET
    stale: bool | UnsetType = UNSET


class Restored(Document):
    """A store created from a backup.

    Under --dry-run it has only `store`, `reached`, `dry_run` and the `bytes` that a restore reads.
    The store "$system" then stands for the templates and access tokens.
    """

    store: str
    incarnation: int | UnsetType = UNSET
    status: Status | UnsetType = UNSET
    events: int | UnsetType = UNSET
    position: int | UnsetType = UNSET
    reached: datetime | UnsetType = UNSET
    dry_run: bool | UnsetType = UNSET
    bytes: int | UnsetType = UNSET


class BackupState(Document):
    """The state of continuous backup. `url` is empty if it is off, and `lag` is in seconds."""

    url: str
    running: bool
    lag: float
    waiting: int
    error: str
    folder: str
    overdue: bool
    notices: tuple[str, ...]
    copied: bool


class BackedUpDatabase(Document):
    """A database at a backup URL. `continued_by` lists databases restored from its last state."""

    database: str
    stores: tuple[str, ...]
    written: datetime | None
    empty: bool
    finished: bool
    continued_by: tuple[str, ...]


class BackupDeleted(Document):
    """An earlier backup. `only_there`: the stores of which no other backup may have all data."""

    url: str
    database: str
    only_there: list[str]
    deleted: bool


class BackupForgotten(Document):
    """An earlier backup that purges no longer name."""

    url: str
    database: str


class BackupWindow(Document):
    """The times to which a store can be restored. `until` is its last change in the bucket."""

    store: str
    incarnation: int
    since: datetime | None
    until: datetime | None
    gaps: tuple[tuple[datetime, datetime], ...]
    removed: datetime | None
    encrypted: bool
    problem: str


class BackupTested(Document):
    """A store that was rebuilt from a bucket, and verified."""

    store: str
    reached: datetime | None


class BackupErased(Document):
    """Whether the bucket has confirmed the erasure of a store's past.

    `kept_by_trash`: the trash may have a copy of the store, which `erased` does not cover.
    """

    store: str
    erased: bool
    kept_by_trash: bool | UnsetType = UNSET


class Copied(Document):
    """A store created from another one."""

    store: str
    source: str
    events: int
    position: int


class Stats(Document):
    """The size of a store; `bytes` counts its encoded events."""

    store: str
    events: int
    streams: int
    bytes: int
    position: int
    snapshots: int
    subscriptions: int


class Verified(Document):
    """The result of verifying a store."""

    store: str
    ok: bool
    events: int
    streams: int
    entries: int
    problems: tuple[pyesdb.Problem, ...]


class LostLog(Document):
    """A store whose log was lost. If `made`, a new log starts after this replica's last entry."""

    store: str
    incarnation: int
    node: str
    entry: int
    late: dict[str, int]
    differing: list[str]
    made: bool
    lost: int


class VerifiedCopy(Document):
    """The result of verifying a store on one node. `equal` is as in `cluster status`."""

    store: str
    node: str
    ok: bool
    equal: bool | None
    events: int
    streams: int
    entries: int
    problems: tuple[pyesdb.Problem, ...]


class Subscription(Document):
    """The position and settings of a persistent subscription; `ack_timeout` in seconds."""

    subscription: str
    position: int
    lag: int
    in_flight: int
    parked: int
    consumers: int
    deferred: int
    next_deferred: datetime | None
    oldest_unacked: datetime | None
    settings: Mapping[str, Any]
    custom: Mapping[str, Any]
    retrying: int
    retries: tuple[pyesdb.Retry, ...]


class SubscriptionRemoved(Document):
    """A subscription that was removed."""

    subscription: str
    removed: Literal[True]


class Parked(Document):
    """An event that a subscription has parked, and why."""

    position: int
    stream: str
    version: int
    type: str
    attempts: int
    reason: str
    parked: datetime


class Pushing(Document):
    """The subscription whose events are being posted, and the endpoint's host."""

    store: str
    subscription: str
    host: str


class SqlRows(Document):
    """The result of a statement. Bytes are `{"base64": ...}`."""

    columns: tuple[str, ...]
    rows: list[list[Any]]
    truncated: bool
    head: int


class Unparked(Document):
    """How many parked events are delivered again, or discarded."""

    subscription: str
    events: int
    store: OptionalField[str] = UNSET


class Redacted(Document):
    """How many of the selected events were changed, or would be. `paths` counts them by path."""

    store: str
    dry_run: bool
    events: int
    selected: int
    paths: dict[str, int]
    snapshots_dropped: int
    snapshots_kept: int
    warnings: tuple[str, ...]


class Scavenged(Document):
    """The result of a scavenge. `held_by` lists the subscriptions that still need hidden events.

    `held_by_projections` lists the projections of running workers that still need them.
    `kept_by_cluster`: the scavenge is complete, but `erased` is false because a node of the
    cluster has not confirmed that the data is gone. `kept_by_trash`: the trash may have a copy of
    the store, which `erased` does not cover.
    """

    store: str
    events: int
    bytes: int
    held_by: tuple[str, ...]
    erased: bool
    kept_by_cluster: bool
    kept_by_backup: bool
    kept_by_trash: bool
    held_by_projections: tuple[str, ...]


class Token(Document):
    """An access token, without its secret."""

    name: str
    stores: tuple[str, ...]
    may: tuple[str, ...]
    calls_per_second: int | None
    created: datetime
    expires: datetime | None


class TokenSecret(Document):
    """A new access token."""

    name: str
    token: str


class TokenRemoved(Document):
    """An access token that was removed."""

    name: str
    removed: Literal[True]
