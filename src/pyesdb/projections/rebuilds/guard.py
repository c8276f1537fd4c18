"""The checks that every rebuild needs: for scavenged events, and for other projections' rows.

A subclass removes the store's rows, and decides which changes it allows.
"""

import logging
from abc import ABC, abstractmethod

from pyesdb.projections.checkpoints.checkpoint import REBUILD_PREFIX, Checkpoint, CheckpointRow
from pyesdb.projections.checkpoints.failures import KnownFailure
from pyesdb.projections.checkpoints.losses import Removed, describe_tables
from pyesdb.projections.errors import RebuildRefused
from pyesdb.projections.read_models.interface import Write
from pyesdb.projections.read_models.marker import Listing, Listings, Marker
from pyesdb.projections.read_models.written_tables import list_in_marker
from pyesdb.projections.rebuilds.options import RebuildOptions
from pyesdb.projections.rebuilds.row_counters import RowChanges, new_counter
from pyesdb.projections.transactions.handlers import HandlerRunner

log = logging.getLogger(__name__)


class RebuildGuard(ABC):
    """Works in one transaction of a rebuild. Call the public methods in their order."""

    def __init__(
        self, handlers: HandlerRunner, checkpoint: Checkpoint, options: RebuildOptions
    ) -> None:
        self._handlers = handlers
        self._declared = declared = handlers.declared
        self._peers = declared.peers or frozenset[str]()
        self._is_unattended = declared.peers is not None
        """No operator reads the warnings of a worker's own rebuild, so it refuses instead."""
        self._checkpoint = checkpoint
        self._name = checkpoint.name
        self._store_id = checkpoint.store_id
        self._model = checkpoint.model
        self._options = options
        self._marker = Marker(self._model)
        self._counter = new_counter(self._model)
        self._previous: CheckpointRow | None = None
        self._listings: Listings = {}
        self._changes = RowChanges()
        """What the removal of the rows has changed."""
        self._emptied: set[str] = set()
        """The tables that have certainly lost all of the store's rows, from any writer."""
        self._writes: set[Write] = set()
        """The tables that the replay has written."""
        self._rivals: dict[str, CheckpointRow] = {}
        """With `_may_take_over`: the projections of other workers that have a common type."""
        self._affected = set[str]() if options.atomic else {self._name}
        """The projections whose running workers must read their checkpoints again."""
        self._warnings: list[str] = []
        self.operation = "rebuild"
        """The caller's name in messages."""
        self.report = ""
        """What was done, for the log."""
        self.lacks_events = False
        """Whether the replay has passed scavenged events that the projection may select."""
        self.lacks_handled_events = False
        """Whether the previous rows may have included some of these events."""

    @property
    def _label(self) -> str:
        return f"The {self.operation} of projection {self._name!r} for store {self._store_id!r}"

    @property
    def _listing(self) -> Listing:
        return self._listings.get(self._name, Listing())

    @property
    def _may_take_over(self) -> bool:
        """Whether the rows may belong to another name: before a first batch, or after a stop."""
        previous = self._previous
        if self.operation != "rebuild":
            return False
        if not (self._is_unattended or self._declared.ownership.owned):
            return False  # an operator may rebuild projections whose hooks divide a table
        return previous is None or not previous.position or bool(previous.successor)

    def _open_checkpoint(self, name: str) -> Checkpoint:
        return Checkpoint(self._model, name, self._store_id, REBUILD_PREFIX + self._name)

    def _find_listers(self, table: str) -> set[str]:
        return {name for name, listing in self._listings.items() if table in listing.tables}

    # -- before the replay

    async def begin(self, previous: CheckpointRow | None) -> None:
        """Call this with the locked checkpoint, before it is changed. Raises RebuildRefused."""
        self._previous = previous
        self._listings = await self._marker.read()
        if self._may_take_over:
            await self._lock_rivals()

    async def _lock_rivals(self) -> None:
        """Wait for a renamed projection's batch, whose rows the removal would not see."""
        selection = self._declared.selection()
        for name in sorted(self._listings.keys() - self._peers - {self._name}):
            other = self._open_checkpoint(name)
            row = await other.read()
            if row and any(use.selection.shares_type(selection) for use in row.release.uses[-1:]):
                self._rivals[name] = await other.read(lock=True) or row

    @abstractmethod
    async def remove_rows(self) -> None:
        """Remove the store's rows, and set `_changes` and `_emptied`. Raises RebuildRefused."""

    async def repeat_setup(self) -> None:
        """Run a `setup` that has failed on the previous rows. Its writes are not the handlers'."""
        await self._handlers.run_setup()
        self._changes.exclusive |= (await self._counter.finish()).exclusive

    @abstractmethod
    async def before_replay(self) -> None:
        """Begin to observe the handlers."""

    def check_scavenged(self, removed: Removed) -> None:
        """Call this before each batch of the replay. Raises RebuildRefused."""
        if not removed.passed or removed.is_harmless:
            return
        self.lacks_events = True
        lacked = self._count_lacked_events()
        self.lacks_handled_events = removed.total is None or removed.total > lacked
        had_rows = self._changes.altered or self._changes.has_hidden_changes
        if self.lacks_handled_events and self._is_unattended and had_rows:
            self._doubt("lacks scavenged events, so totals could fall.")

    def _count_lacked_events(self) -> int:
        """Return how many scavenged events the removed rows had lacked, under any name."""
        writers = {name for table in self._changes.altered for name in self._find_listers(table)}
        builds = [row for name, row in self._rivals.items() if name in writers]
        if not builds and self._previous is not None:
            builds = [self._previous]
        return min((row.losses.lacked for row in builds), default=0)

    # -- after the replay

    async def finish(self) -> None:
        """Check the replay, and record the losses of other projections. Raises RebuildRefused."""
        replayed = await self._counter.finish()
        self._writes = await self._counter.list_writes(replayed)
        if not await self._counter.is_enabled():
            self._doubt("cannot check which tables it changes, because track_counts is off.")
        self._listings = await self._marker.read()  # a batch may have listed a table meanwhile
        await self._check_replay(replayed)

    @abstractmethod
    async def _check_replay(self, replayed: RowChanges) -> None:
        """Compare the replay's changes with `_changes`."""

    async def _check_shared(self, table: str, replayed: RowChanges) -> None:
        """Check a table whose rows were removed and written again, for its other writers."""
        others = self._find_listers(table) - {self._name}
        if self._may_take_over and table in self._emptied and not others & self._peers:
            has_shrunk = self._changes.growth[table] + replayed.growth[table] < 0
            stopped = {name for name, row in self._rivals.items() if row.is_lost}
            replaced = (others if has_shrunk else others & self._rivals.keys()) - stopped
            for name in sorted(replaced):
                await self._stop_projection(name, table)
            others = others - replaced
        if others:
            self._doubt(
                f"changes rows of table {table}, which these projections also write: "
                f"{', '.join(sorted(others))}. Check whether they need a rebuild too.",
                may_be_retired=not others & self._peers,
            )

    async def _stop_projection(self, name: str, table: str) -> None:
        """In a rolling deploy, the old name of a projection would count each event again."""
        other = self._open_checkpoint(name)
        row = await other.read(lock=True)
        if row is None or row.is_lost:
            return
        if self._is_unattended and name in self._rivals and await self._is_older_than(name):
            raise self._refusal(
                f"would replace the rows of the newer projection {name!r} in table {table}. After "
                "a rename, retire the workers that have the old name."
            )
        row = await other.take_ownership(row)  # a running projector then reads the row again
        error = (
            f"Projection {name!r} has stopped for store {self._store_id!r}, because projection "
            f"{self._name!r} has replaced its rows in table {table}. After a rename, retire the "
            "workers that have the old name. To go back, deploy it with a higher version. Accept "
            "the loss only if its handlers may get an event twice."
        )
        failure = KnownFailure("lost", error, row.position, row.owner, successor=self._name)
        await other.record_failure(failure)
        await other.record_losses(row.losses.with_tables([table]))
        self._affected.add(name)
        self._warn(f"has replaced the rows of projection {name!r}, which stops for this store.")

    async def _is_older_than(self, name: str) -> bool:
        """Whether this is the old name in a rename, and no deploy that goes back to it."""
        names = list(self._listings)  # in the order of their first batches
        if self._name not in names[: names.index(name)] or (
            self._previous and self._previous.successor
        ):
            return False
        own = await self._checkpoint.read_handled(self._name)
        if any(row.successor and row.release.version < self._declared.version for row in own):
            return False
        return all(row.successor != self._name for row in await self._checkpoint.read_handled(name))

    async def _record_losses(self, losses: dict[str, set[str]]) -> None:
        """Record the tables that other projections have lost rows of, by the projection's name."""
        for name, tables in sorted(losses.items()):
            other = self._open_checkpoint(name)
            row = await other.read(lock=True)
            if row and row.handled.position and not tables & self._changes.cleared:
                await other.record_losses(row.losses.with_tables(tables))
            else:  # the rows have come from other stores
                await other.record_dropped_tables(name, tables)
            self._doubt(
                f"deletes or changes rows of {describe_tables(sorted(tables))}, which projection "
                f"{name!r} has written. That projection then needs a rebuild too."
            )
        self._affected.update(losses)

    @property
    def has_seen_all_tables(self) -> bool:
        """After `finish`: whether no listed table can have been dropped or have returned."""
        return not self._listing.missing and self._listing.tables <= self._counter.seen_tables

    async def update_marker(self) -> None:
        """Call this last before the commit, because it may lock the marker."""
        if self._affected:
            await self._marker.notify_workers(self._affected)
        await list_in_marker(self._model, self._name, self._writes, self._listing)

    def log_result(self) -> None:
        """Call this once the operation has succeeded."""
        if self.report:
            log.info("%s", self.report)
        for warning in self._warnings:
            log.warning("%s", warning)

    # -- results

    def _warn(self, text: str) -> None:
        self._warnings.append(f"{self._label} {text}")

    def _doubt(self, text: str, *, may_be_retired: bool = False) -> None:
        """Warn, or refuse an unattended rebuild. `may_be_retired`: the other writers may be."""
        if self._is_unattended and not may_be_retired:
            raise self._refusal(
                f"{text} auto_rebuild does not allow that. If it is intended, rebuild the store "
                "yourself, with rebuild() or --rebuild."
            )
        self._warn(text)

    def _refusal(self, text: str) -> RebuildRefused:
        message = f"{self._label} was rolled back. It {text}"
        return RebuildRefused(message, projection=self._name, store=self._store_id)
