"""Requests about the stores of a database, as data: what `Database` does to and with whole stores.

The public classes make a request, and the backend answers it. A request says in its base class what
`administer(request)` returns. Its fields are checked where it is answered.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime
from os import PathLike
from typing import Any, ClassVar, Generic, TypeVar

import msgspec

from pyesdb.model.access import AccessToken
from pyesdb.model.catalog_summary import CatalogSummary, TokenDigest
from pyesdb.model.config import StoreConfig, StoreSettings
from pyesdb.model.queries import Page
from pyesdb.model.results import (
    BackupInfo,
    ClientFigures,
    ClusterState,
    ClusterUpgrade,
    CopyState,
    LogRecovery,
    RemoteLogServer,
    ScavengeResult,
    ServerState,
    StoreFigures,
    StoreInfo,
    StoreReport,
    TrashedStore,
    VerifyResult,
)
from pyesdb.model.selectors import Selector

T = TypeVar("T")


class Request(msgspec.Struct, Generic[T], frozen=True, tag=True):
    """A request whose answer is a T."""

    LONG: ClassVar[bool] = False
    """Whether it may take minutes, so that a small pool of threads must not run it."""

    CHANGES: ClassVar[bool] = True
    """Whether it changes stores or templates."""


class CreateStore(Request[None], frozen=True):
    """Create a store. When this is answered, the store is running and survives a crash."""

    store_id: str
    settings: Mapping[str, Any]
    exist_ok: bool = False
    template: str | None = None


class RemoveStore(Request[None], frozen=True):
    """Move a store to the trash, or erase it (`purge`)."""

    store_id: str
    missing_ok: bool
    purge: bool


class RecoverStore(Request[str], frozen=True):
    """Take a store out of the trash; the answer is its id."""

    store_id: str
    as_: str | None


class EraseFromTrash(Request[None], frozen=True):
    """Erase the removed stores that had an id, or one of them. It never touches a live store."""

    store_id: str
    incarnation: int | None


class ListTrash(Request[list[TrashedStore]], frozen=True):
    """The stores that can be recovered."""

    CHANGES: ClassVar[bool] = False


class ListStores(Request[dict[str, StoreInfo]], frozen=True):
    """The stores that exist, by id."""

    CHANGES: ClassVar[bool] = False

    prefix: str | None
    tags: Iterable[str] | None
    system: bool


class ChangedStores(Request[StoreReport], frozen=True):
    """The stores that were created, removed, changed or written since the report with `cursor`.

    An empty or unknown cursor gets all stores.
    """

    CHANGES: ClassVar[bool] = False

    prefix: str
    tags: tuple[str, ...]
    cursor: bytes


class DescribeStore(Request[StoreInfo], frozen=True):
    """Status, settings and incarnation of a store."""

    CHANGES: ClassVar[bool] = False

    store_id: str


class UpdateStore(Request[StoreConfig], frozen=True):
    """Change settings of a store; the answer is all of them."""

    LONG: ClassVar[bool] = True  # it may index what is stored

    store_id: str
    settings: Mapping[str, Any]


class SetFrozen(Request[None], frozen=True):
    """Freeze or thaw a store."""

    store_id: str
    frozen: bool


class SaveTemplate(Request[None], frozen=True):
    """Save settings under a name."""

    LONG: ClassVar[bool] = True  # it applies them to the stores that have the template

    name: str
    settings: Mapping[str, Any]


class ListTemplates(Request[dict[str, StoreSettings]], frozen=True):
    """The templates by name."""

    CHANGES: ClassVar[bool] = False


class RemoveTemplate(Request[None], frozen=True):
    """Remove a template."""

    name: str


class BackUpStore(Request[BackupInfo], frozen=True):
    """Write a store into one new file."""

    CHANGES: ClassVar[bool] = False
    LONG: ClassVar[bool] = True

    store_id: str
    path: str | PathLike[str]


class CompareBackup(Request[bool], frozen=True):
    """Whether a new backup of a store would have the same content as the one with this manifest."""

    CHANGES: ClassVar[bool] = False
    LONG: ClassVar[bool] = True  # like a backup, it checks the pages of the store's file

    store_id: str
    manifest: bytes
    """The manifest as JSON."""


class RestoreBackup(Request[str], frozen=True):
    """Make a store of a backup; the answer is its id."""

    LONG: ClassVar[bool] = True

    path: str | PathLike[str]
    as_: str | None


class CopyStore(Request[None], frozen=True):
    """Make a store of another one, perhaps of a part of it."""

    LONG: ClassVar[bool] = True

    source: str
    target: str
    select: Selector | None
    as_of: int | datetime | None


class AddToken(Request[None], frozen=True):
    """Add an access token, of which only the digest is known here."""

    name: str
    digest: bytes
    stores: tuple[str, ...]
    may: tuple[str, ...]
    calls_per_second: int | None = None


class RotateToken(Request[None], frozen=True):
    """Replace an access token by a new one with the same rights."""

    name: str
    digest: bytes


class RemoveToken(Request[None], frozen=True):
    """Remove an access token."""

    name: str


class ListTokens(Request[list[AccessToken]], frozen=True):
    """The access tokens by name."""

    CHANGES: ClassVar[bool] = False


class SummarizeCatalog(Request[CatalogSummary], frozen=True):
    """Templates, access tokens and erasures, for a round of backups."""

    CHANGES: ClassVar[bool] = False


class RestoreCatalog(Request[None], frozen=True):
    """Add the templates and access tokens whose names the catalog does not know.

    `guarded`: from now on clients need a token, even if there is none.
    """

    templates: dict[str, dict[str, Any]] = {}
    tokens: tuple[TokenDigest, ...] = ()
    guarded: bool = False


class Audit(Request[Page], frozen=True):
    """The next lifecycle events after a position.

    `before`: where the audit ends. The first answer says it: behind its `head`.
    """

    CHANGES: ClassVar[bool] = False

    after: int
    store_id: str | None
    before: int | None = None


class ListFigures(Request[list[StoreFigures]], frozen=True):
    """The figures of all stores, by id, for monitoring."""

    CHANGES: ClassVar[bool] = False


class ListCopies(Request[list[CopyState]], frozen=True):
    """The copies of stores that this node of a cluster has. The catalog is one of them."""

    CHANGES: ClassVar[bool] = False

    store_id: str | None = None
    """Only this one."""
    durable: bool = False
    """Sync the copies before the answer, so that a power cut takes nothing of what it says."""
    marks: bool = False
    """Also give the chain after earlier entries, so that copies in use can be compared."""
    removed: bool = False
    """Also those in the trash."""
    store_ids: tuple[str, ...] | None = None
    """Only these. A node of an earlier release lists all."""


class ListClients(Request[list[ClientFigures]], frozen=True):
    """The clients of a server. A directory has none."""

    CHANGES: ClassVar[bool] = False


class DescribeServer(Request[ServerState], frozen=True):
    """The version and the clock of whoever answers."""

    CHANGES: ClassVar[bool] = False


class DescribeCluster(Request[ClusterState], frozen=True):
    """The nodes of a cluster, and how far each has the stores. Only a running node knows it."""

    CHANGES: ClassVar[bool] = False

    stores: str = "*"
    """A pattern for the ids of the stores to describe."""


class DrainNode(Request[None], frozen=True):
    """Let a node of a cluster give its stores to the others, or take that back."""

    node: str
    drained: bool = True


class UpgradeCluster(Request[ClusterUpgrade], frozen=True):
    """Let a cluster follow the newest machine version of its nodes, if all of them know it."""


class DescribeLogs(Request[int], frozen=True):
    """How often the logs of a cluster have begun, as far as a node knows.

    0 if it has another `database` than the node that asks. "": that one has none yet.
    """

    CHANGES: ClassVar[bool] = False

    database: str


class ListLogServers(Request[list[RemoteLogServer]], frozen=True):
    """The log servers to which the log server of a node is connected."""

    CHANGES: ClassVar[bool] = False


class PlanRecovery(Request[LogRecovery], frozen=True):
    """What `RecoverLogs` would do."""

    CHANGES: ClassVar[bool] = False
    LONG: ClassVar[bool] = True


class RecoverLogs(Request[LogRecovery], frozen=True):
    """Make new logs for the stores of a cluster whose logs are lost."""

    LONG: ClassVar[bool] = True


class SetCopyAside(Request[None], frozen=True):
    """Move a node's copy of a store to its trash, and let it copy that of another node."""

    store_id: str
    incarnation: int


class AbandonStream(Request[CopyState | None], frozen=True):
    """Apply no further entry of a period's stream. The answer is the node's copy of the store."""

    CHANGES: ClassVar[bool] = False

    store_id: str
    incarnation: int
    stream: str


class FinishErasure(Request[bool], frozen=True):
    """Wait briefly until no node has data of the purged stores of an id. True if none has."""

    CHANGES: ClassVar[bool] = False
    LONG: ClassVar[bool] = True

    store_id: str


class EraseTraces(Request[str], frozen=True):
    """Remove what one node still has of erased data. The answer says what is left; "": nothing."""

    CHANGES: ClassVar[bool] = False
    LONG: ClassVar[bool] = True

    store_id: str
    incarnation: int = 0
    """The store that was scavenged; 0 for the purged stores of the id."""
    last: int = 0
    """The last entry of the period in which the scavenge ended."""


class VerifyCopy(Request[VerifyResult], frozen=True):
    """Whether the file of a store on one node of a cluster says what was written."""

    CHANGES: ClassVar[bool] = False
    LONG: ClassVar[bool] = True

    node: str
    store_id: str


class VerifyCatalog(Request[VerifyResult], frozen=True):
    """Whether the file of the catalog says what was written."""

    CHANGES: ClassVar[bool] = False
    LONG: ClassVar[bool] = True


class Job(msgspec.Struct, Generic[T], frozen=True, tag=True):
    """Long work on one store, whose answer is a T. It reports its progress and can be cancelled."""

    CHANGES: ClassVar[bool] = False
    """Whether it changes the store."""


class Verify(Job[VerifyResult], frozen=True):
    """Whether the file of the store says what was written."""


class Scavenge(Job[ScavengeResult], frozen=True):
    """Remove hidden events. `rewrite`: whether the file is rewritten at the end; None: if small."""

    CHANGES: ClassVar[bool] = True

    rewrite: bool | None


def needs_newest_catalog(request: Request[Any]) -> bool:
    """Whether a node catches up first. `exist_ok` must find a store also without a majority."""
    return request.CHANGES and not (isinstance(request, CreateStore) and request.exist_ok)
