"""A directory in this process, as the public classes use it."""

import warnings
from collections.abc import Generator
from contextlib import contextmanager
from os import PathLike
from typing import TYPE_CHECKING, Any, TypeVar, cast

from pyesdb.embedded.store import EmbeddedStore
from pyesdb.embedded.target import Opened, default_store, open_target
from pyesdb.machine.state import MACHINE_VERSION
from pyesdb.model import administration as a
from pyesdb.model import monitoring as m
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import DatabaseClosed, OutcomeUnknown, PyesdbError, RequestError
from pyesdb.model.names import check_store_id
from pyesdb.model.results import ServerState, StoreFigures, StoreReport
from pyesdb.node.catalog.catalog import CREATE_FAILED
from pyesdb.node.copies import backup, copy, restore
from pyesdb.node.figures import Figures
from pyesdb.node.lifecycle import listing, stores, summary, tokens
from pyesdb.node.lifecycle import settings as tuning
from pyesdb.node.node import Node
from pyesdb.node.recovery.system_store import verify_system
from pyesdb.node.registry import release
from pyesdb.node.replicas.abandoning import abandon_stream
from pyesdb.node.replicas.copies import list_copies
from pyesdb.telemetry.clock import now_us
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.api.backend import OnProgress
    from pyesdb.api.sync.database import Database
    from pyesdb.api.typed import Types

T = TypeVar("T")


def open_directory(target: str | PathLike[str] | None, **arguments: Any) -> "EmbeddedDatabase":
    """Open a directory with the arguments of `pyesdb.open`."""
    default = default_store()
    database = EmbeddedDatabase(open_target(target, **arguments), default)
    try:
        database.start()
    except BaseException:
        database.close()
        raise
    return database


def node_of(database: "Database") -> Node:
    """The node of a database in this process; raises RequestError for another one."""
    backend = database._backend  # pyright: ignore[reportPrivateUsage]
    if not isinstance(backend, EmbeddedDatabase):
        raise RequestError(
            "this call needs the files of the database: open its directory on the machine that "
            "has it"
        )
    return backend.node


class EmbeddedDatabase:
    """One handle of a node, with its defaults for new stores; see `api.backend.DatabaseBackend`."""

    def __init__(self, opened: Opened, default: str) -> None:
        self._node: Node | None = opened.node
        """None after this handle was closed."""
        self._shared = opened.node
        """The same node. Stores of a closed handle use it as long as another handle is open."""
        self._keys = opened.keys
        self._server = opened.server
        self._max_stores = opened.max_stores
        self.default = default
        self.identity = opened.node.database
        self.stores_changed = opened.node.watch.changed
        self.samples = Figures()

    def __str__(self) -> str:
        return "closed" if self._node is None else str(self._node.base)

    @property
    def node(self) -> Node:
        """The node; raises DatabaseClosed, Forked."""
        if self._node is None:
            raise DatabaseClosed
        self._node.check()
        return self._node

    def check(self) -> None:
        """Raise DatabaseClosed or Forked, unless it is open."""
        _ = self.node

    def check_writable(self) -> None:
        """Raise AccessDenied if it was opened read-only."""
        self._shared.writable()

    def start(self) -> None:
        """Create the default store, which exists from the first start on."""
        if self.node.read_only:
            return
        try:
            self.administer(a.CreateStore(self.default, {}, exist_ok=True))
        except OutcomeUnknown:
            if newer := self.node.system.newer_entry:  # an empty node has met it in the log
                raise newer from None
            raise

    def find(self, store_id: str, types: "Types | None", timeout_s: float | None) -> EmbeddedStore:
        """The running store of an id; raises StoreNotFound, StoreFailed, StoreStarting."""
        node = self._shared
        return EmbeddedStore(node, node.runtime(store_id, timeout_s), types)

    def administer(self, request: a.Request[T], on_progress: "OnProgress | None" = None) -> T:
        """The answer to a request about stores."""
        is_plain = isinstance(request, a.CreateStore) and stores.needs_no_barrier(
            self.node, request, self._max_stores
        )
        if a.needs_newest_catalog(request) and not is_plain:
            system = self.node.system  # a late node would refuse the change, or find nothing to do
            system.catch_up(system.config.timeout)
        return cast(T, self._answer(request, on_progress))

    def figures(self, visible: listing.Visible = listing.everything) -> list[StoreFigures]:
        """The figures of the stores that `visible` accepts; nothing is read of the others."""
        return [sample.figures for sample in self.samples.all(self.node, visible)]

    def changed_stores(
        self, request: a.ChangedStores, visible: listing.Visible = listing.everything
    ) -> StoreReport:
        """The changed stores that `visible` accepts. The watch needs the stores' lock files."""
        self.node.writable()
        return self.node.watch.report(request, visible)

    def close_files(self, store_id: str) -> None:
        """See `api.backend.WatchedDatabase`."""
        node = self.node
        if (runtime := node.running(store_id)) is not None:
            node.opened.close(runtime)

    def _answer(self, request: a.Request[Any], on_progress: "OnProgress | None") -> Any:  # noqa: C901, PLR0911, PLR0912 (one case for each request)
        node = self.node
        match request:
            case a.CreateStore():
                return stores.create_store(
                    node,
                    request.store_id,
                    request.settings,
                    self._server,
                    exist_ok=request.exist_ok,
                    template=request.template,
                    max_stores=self._max_stores,
                )
            case a.RemoveStore():
                return stores.remove_store(
                    node,
                    request.store_id,
                    default=self.default,
                    missing_ok=request.missing_ok,
                    purge=request.purge,
                )
            case a.RecoverStore():
                limits = self._max_stores, self.default
                return stores.recover_store(node, request.store_id, request.as_, *limits)
            case a.EraseFromTrash():
                return stores.erase_from_trash(node, request.store_id, request.incarnation)
            case a.FinishErasure() if node.erasure is not None:
                return node.erasure.finish_purge(check_store_id(request.store_id))
            case a.FinishErasure():
                return node.replication is None
            case a.EraseTraces() if node.erasure is not None:
                check_store_id(request.store_id)
                return node.erasure.erase_traces(request)
            case a.ListTrash():
                return listing.trash(node)
            case a.ListStores():
                return listing.list_stores(
                    node, request.prefix, request.tags, system=request.system
                )
            case a.ChangedStores():
                return self.changed_stores(request)
            case a.DescribeStore():
                return listing.info(node, request.store_id)
            case a.UpdateStore():
                return tuning.update_store(node, request.store_id, request.settings)
            case a.SetFrozen():
                return tuning.set_frozen(node, request.store_id, frozen=request.frozen)
            case a.SaveTemplate():
                return tuning.save_template(node, request.name, request.settings)
            case a.ListTemplates():
                return listing.templates(node)
            case a.RemoveTemplate():
                return tuning.remove_template(node, request.name)
            case a.BackUpStore():
                return backup.backup_store(node, request.store_id, request.path, on_progress)
            case a.CompareBackup():
                return backup.is_current(node, request.store_id, request.manifest)
            case a.RestoreBackup():
                limits = self._max_stores, self.default
                with self._keeping_default():
                    return restore.restore_backup(
                        node, request.path, request.as_, on_progress, *limits
                    )
            case a.CopyStore():
                part = request.select, request.as_of, self._max_stores, self.default
                with self._keeping_default():
                    return copy.copy_store(node, request.source, request.target, *part)
            case a.Audit():
                return listing.audit(node, request)
            case a.ListFigures():
                return self.figures()
            case m.ListSamples():
                return self.samples.all(node, first_reads_s=request.first_reads_s)
            case m.ListStoreRows() | m.SumUpStores() | m.ListSubscriptionRows() | m.MeasureServer():
                raise RequestError(
                    "Only a server samples its stores. Run `pyesdb serve`, and use its address."
                )
            case a.ListClients():
                return []
            case a.ListCopies():
                return list_copies(node, request)
            case a.AbandonStream() if node.periods is not None:
                return abandon_stream(node, request)
            case a.DescribeServer():
                from pyesdb.wire.messages import package_version  # programs without a server do not

                return ServerState(package_version(), to_datetime(now_us()), MACHINE_VERSION)
            case (
                a.DescribeCluster()
                | a.DrainNode()
                | a.UpgradeCluster()
                | a.VerifyCopy()
                | a.DescribeLogs()
                | a.ListLogServers()
                | a.PlanRecovery()
                | a.RecoverLogs()
                | a.SetCopyAside()
                | a.EraseTraces()
                | a.AbandonStream()
            ):
                raise RequestError(
                    "this database does not belong to a cluster: use the address of a node, "
                    "pyesdb://HOST"
                )
            case a.VerifyCatalog():
                return verify_system(node, on_progress)
            case a.AddToken():
                return tokens.add_token(node, request)
            case a.RotateToken():
                return tokens.rotate_token(node, request)
            case a.RemoveToken():
                return tokens.remove_token(node, request.name)
            case a.ListTokens():
                return tokens.list_tokens(node)
            case a.SummarizeCatalog():
                return summary.summarize(node)
            case a.RestoreCatalog():
                return summary.restore(node, request)
            case _:
                raise AssertionError(request)

    @contextmanager
    def _keeping_default(self) -> Generator[None]:
        """Create the default store again if the store that was to replace it failed late."""
        try:
            yield
        except PyesdbError:
            record = None if self._node is None else self.node.catalog.get(self.default)
            if record is not None and record.last == CREATE_FAILED:
                try:
                    self.start()
                except PyesdbError as error:  # the next open creates it
                    logger.warning("the default store could not be created: %s", error)
            raise

    def close(self) -> None:
        """Release the node; its last handle closes it. May be called again."""
        if self._node is not None and self._node.ended is None and self._node.led_here():
            raise RequestError(
                "close() was called inside a commit of this thread (in a signal handler?): "
                "set a flag there, and close afterwards"
            )
        node, self._node = self._node, None
        if node is not None:
            release(node, self._keys)

    def warn_if_open(self) -> None:
        """Warn that the database was not closed, and close it. Nothing is damaged by that."""
        if self._node is not None and self._node.ended is None:
            warnings.warn(
                f"unclosed database {self._node.base}: use `with`, or call close()",
                ResourceWarning,
                stacklevel=3,
            )
            self.close()
