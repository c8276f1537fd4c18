"""Projects several stores into one read model in shared transactions, for one turn of a worker.

Each store has a next `Step`. Stores with the same step share a transaction.

Invariants:
- Only the row that a transaction has locked decides which events it handles. The worker's cached
  checkpoint decides only which events it reads.
- A row is advanced only if it has the store's history, and this release has been recorded in it.
- The store is never read while a transaction is open.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TypeVar

import msgspec

import pyesdb
from pyesdb.projections.checkpoint import (
    Checkpoint,
    CheckpointRow,
    History,
    Layout,
    Release,
    new_owner,
)
from pyesdb.projections.checkpoint_sets import Move
from pyesdb.projections.checks import CheckpointChecks
from pyesdb.projections.declaration import BaseProjection
from pyesdb.projections.errors import HandlerFailed
from pyesdb.projections.failures import FailureKind, is_worth_recording, to_failure
from pyesdb.projections.handlers import HandlerRunner, SlowStoreError
from pyesdb.projections.model_cache import ModelCache, ModelInUseError, ModelKey
from pyesdb.projections.open_model import LockedRows, OpenModel
from pyesdb.projections.origin import BATCH_BYTES, Feed, Origin, ProjectionBatch, read_batch
from pyesdb.projections.projector import ATTEMPTS_MAX
from pyesdb.projections.readmodel import is_lock_timeout, is_retryable_conflict
from pyesdb.projections.removals import RemovalCheck
from pyesdb.projections.selections import switch_selection
from pyesdb.projections.setups import SetupAttempts, may_need_setup
from pyesdb.projections.target import Target
from pyesdb.runtime.telemetry.spans import process_span

log = logging.getLogger(__name__)

T = TypeVar("T")
Error = Exception | asyncio.CancelledError
"""A handler raises CancelledError if it awaits a task that was cancelled."""

STORES_MAX = 100
"""The maximum stores per transaction. PostgreSQL's lock table has 64 entries per connection."""
SEPARATE_S = 60.0
"""After a deadlock, stores get their own transactions for this long. Handlers that update the same
rows for different stores would deadlock repeatedly, and each deadlock takes a second."""
BLOCKED_S = 1.2
"""A store leaves a shared transaction in PostgreSQL if its handlers take this long. This
exceeds the second after which PostgreSQL reports a deadlock."""


@dataclass(slots=True)
class StoreChange:
    """A store's head and cached events at the start of a turn."""

    store_id: str
    history: History
    head: int
    """The store's last position. Another process may have written a later checkpoint."""
    after: int
    """`events` has every selected event after this position and up to `head`, and maybe others."""
    events: Sequence[pyesdb.RecordedEvent]
    open_store: Callable[[], pyesdb.Store | pyesdb.AsyncStore]
    """Returns the handle without I/O. Needed only for a backlog, or to check a checkpoint."""


@dataclass(slots=True)
class StoreProgress:
    """The state of one projection and store that a worker keeps between turns."""

    history: History
    is_set_up: bool = False
    position: int | None = None
    """The checkpoint's position when this release last validated it."""
    is_owner: bool = False
    """Whether this worker wrote `position`. If not, another writer has probably advanced it."""
    was_busy: bool = False
    is_slow: bool = False
    """Whether its last batch in PostgreSQL took a whole turn. If so, it shares no turn."""
    gap_check: tuple[Release, int] | None = None
    """Another release in the checkpoint, and the position up to which it has skipped nothing."""
    served_at: float = 0.0
    lost_row: CheckpointRow | None = None
    """A checkpoint that was past the head. It stays invalid when new events reach its position."""
    built: int | None = None
    """The version that has built the store's rows, as last read. None: unknown."""
    removals: RemovalCheck = field(default_factory=RemovalCheck)


class Step(Enum):
    """The next step of a store's projection. The steps from `DONE` on end its turn."""

    TAKE_OVER = auto()
    """Run `setup`, create the checkpoint, or check another release's checkpoint."""
    READ_CHECKPOINT = auto()
    READ_BACKLOG = auto()
    PROJECT = auto()
    CHECK_HEAD = auto()
    """The checkpoint is past the head: the head is outdated, or the store has lost events."""
    DONE = auto()
    BUSY = auto()
    LAGGING = auto()
    """The node that was read does not have the head yet."""
    POSTPONED = auto()
    """The store would delay the other stores, and needs its own turn."""
    FAILED = auto()


_FINAL_STEPS = Step.DONE, Step.BUSY, Step.LAGGING, Step.POSTPONED, Step.FAILED
_FAILURE_KINDS: dict[Step, FailureKind] = {Step.TAKE_OVER: "setup", Step.PROJECT: "events"}


class _Window(msgspec.Struct, frozen=True):
    """The selected events after one position and up to another."""

    after: int
    upto: int
    events: Sequence[pyesdb.RecordedEvent]


_NO_EVENTS = _Window(0, 0, ())


@dataclass(eq=False, slots=True)
class StoreTurn:
    """One store's part of a turn."""

    change: StoreChange
    progress: StoreProgress
    step: Step = Step.TAKE_OVER
    error: Error | None = None
    failure_kind: FailureKind | None = None
    """Set if `error` is to be recorded in the checkpoint."""
    busy_row: CheckpointRow | None = None
    """The checkpoint of a busy store, if it exists and could be read."""
    row: CheckpointRow | None = None
    """The checkpoint as this turn has last read it."""
    is_alone: bool = False
    """Whether the store needs its own transaction, because a shared one has failed."""
    window: _Window = _NO_EVENTS
    feed: Feed | None = None
    _origin: Origin | None = None

    @property
    def origin(self) -> Origin:
        """The store, which is opened at the first use."""
        self._origin = self._origin or Origin(self.change.open_store())
        return self._origin

    def continue_at(self, position: int) -> None:
        """Choose the next step for a checkpoint at this position."""
        self.progress.position = position
        window = self.window
        if position >= self.change.head:
            self.progress.removals.is_behind = False
            self.step = Step.DONE if position == self.change.head else Step.CHECK_HEAD
        elif window.after <= position < window.upto:
            self.step = Step.PROJECT
            if position > window.after:
                unhandled = [event for event in window.events if event.position > position]
                self.window = _Window(position, window.upto, unhandled)
        else:
            self.step = Step.READ_BACKLOG

    def fail(self, error: Error) -> None:
        """End this store's turn with an error."""
        if is_worth_recording(error):
            self.failure_kind = _FAILURE_KINDS.get(self.step)
        self.step, self.error = Step.FAILED, error


class WorkerProjection:
    """A projection in one run of a worker. Raises RequestError if it has no handler."""

    def __init__(self, declared: BaseProjection, on_batch: Callable[[float], None]) -> None:
        self.declared = declared
        self.selector = declared.selector()
        self.selection = declared.selection()
        self.owner = new_owner()
        self.on_batch = on_batch
        """Gets the duration of each transaction that has advanced a checkpoint."""
        self.separate_until: dict[ModelKey, float] = {}
        """The read models in which a shared transaction has deadlocked; see `SEPARATE_S`."""
        self.setups: dict[ModelKey, SetupAttempts] = {}

    def leave_model(self, key: ModelKey, store_id: str) -> None:
        """Forget a read model's `setup` if it ran for this store, which no longer uses it."""
        if (attempts := self.setups.get(key)) and attempts.done_for in (None, store_id):
            self.setups.pop(key, None)

    def handles(self, event: pyesdb.RecordedEvent) -> bool:
        """Whether a follower would return the event, and the event has a handler."""
        is_system = event.stream[0] == "$" and event.stream != "$events"
        return not is_system and self.selection.handles(event)


class ProjectionTurn:
    """Runs the steps of its stores until they are done, or until `turn_s` has passed."""

    def __init__(
        self,
        projection: WorkerProjection,
        models: ModelCache,
        key: ModelKey,
        target: Target,
        turn_s: float,
    ) -> None:
        self._projection = projection
        self._declared = projection.declared
        self._name = projection.declared.name
        self._models = models
        self._key = key
        self._target = target
        self._turn_s = turn_s
        self._deadline = time.monotonic() + turn_s
        self._feeds: AsyncExitStack | None = None
        self._opened: OpenModel | None = None
        self._unchecked: list[tuple[StoreTurn, int, ProjectionBatch]] = []
        """Committed batches of backlogs, each with its previous checkpoint; see `RemovalCheck`."""
        self._has_progressed = False
        """The time limit applies only after some progress, or a slow store would make none."""
        self._stopped = False

    def stop(self) -> None:
        """End the turn after its current batch. Safe in any thread or signal handler."""
        self._stopped = True

    def _is_overdue(self) -> bool:
        return self._stopped or time.monotonic() >= self._deadline

    async def run(self, stores: Sequence[StoreTurn]) -> None:
        """Run steps until each store has a final step, or must continue in its next turn.

        Raises only errors that end the worker.
        """
        for store in stores:
            self._plan_first_step(store)
        try:
            while pending := [store for store in stores if store.step not in _FINAL_STEPS]:
                if self._stopped or (self._has_progressed and self._is_overdue()):
                    break
                if len(pending) > 1:
                    pending.sort(key=lambda store: store.progress.served_at)
                await self._run_step(pending)
            for store in stores:
                if store.failure_kind is not None:
                    await self._record_failure(store, store.failure_kind)
        finally:
            if self._feeds is not None:
                await self._feeds.aclose()

    def _plan_first_step(self, store: StoreTurn) -> None:
        change, progress = store.change, store.progress
        position, head = progress.position, change.head
        if change.after < head:
            handles = self._projection.handles
            events = [e for e in change.events if change.after < e.position <= head and handles(e)]
            store.window = _Window(change.after, head, events)
        if not progress.is_set_up:
            store.step = Step.TAKE_OVER
        elif progress.was_busy:  # try the lock first, to avoid reading a backlog needlessly
            store.step = Step.PROJECT
        elif position == head:
            store.step = Step.DONE
        elif position is not None and position < change.after and progress.is_owner:
            store.step = Step.READ_BACKLOG
        else:
            store.step = Step.PROJECT if change.after < head else Step.READ_CHECKPOINT

    async def _run_step(self, pending: list[StoreTurn]) -> None:
        """Run the first store's step, together with the stores that can share it."""
        first, step = pending[0], pending[0].step
        separate_until = self._projection.separate_until
        if separate_until and separate_until.get(self._key, 0.0) < time.monotonic():
            separate_until.pop(self._key, None)
        if first.is_alone or self._key in separate_until:
            stores = [first]
        else:
            stores = [s for s in pending if s.step is step and not s.is_alone][:STORES_MAX]
        if step is Step.READ_BACKLOG:
            stores = await self._read_backlogs(stores)
        if step in (Step.PROJECT, Step.READ_BACKLOG):
            if batch := self._fill_batch(stores):
                await self._attempt(batch, self._retry_conflicts(batch))
                while self._unchecked and not self._stopped:
                    store, after, committed = self._unchecked.pop()
                    await store.progress.removals.run(self._name, store.origin, after, committed)
        elif step is Step.READ_CHECKPOINT:
            await self._attempt(stores, self._read_checkpoints(stores))
        elif step is Step.TAKE_OVER:
            await self._attempt([first], self._take_over(first))
        else:
            await self._attempt([first], self._check_head(first))

    # -- failures

    async def _attempt(
        self, stores: Sequence[StoreTurn], step: Coroutine[object, None, None]
    ) -> None:
        """Run a step. If it fails, fail the store that caused it, or separate the stores."""
        self._opened = None
        try:
            await step
        except (pyesdb.DatabaseClosed, pyesdb.Forked):
            raise
        except ModelInUseError:
            for store in stores:
                self._leave_busy(store, None)
        except asyncio.CancelledError as error:
            if self._declared.is_async and _is_cancelling():
                raise
            self._assign_failure(stores, error)
        except Exception as error:  # noqa: BLE001  (the worker reports it)
            self._assign_failure(stores, error)

    def _assign_failure(self, stores: Sequence[StoreTurn], error: Error) -> None:
        self._has_progressed = True
        if (attempts := self._projection.setups.get(self._key)) and may_need_setup(error):
            attempts.done_for = None
        if len(stores) == 1 or (self._opened is not None and not self._opened.is_reachable):
            for store in stores:
                store.fail(error)
            return
        if is_retryable_conflict(error):
            self._projection.separate_until[self._key] = time.monotonic() + SEPARATE_S
        elif isinstance(error, (HandlerFailed, SlowStoreError)):
            for store in stores:
                if store.change.store_id != error.store:
                    continue
                if isinstance(error, SlowStoreError) or is_lock_timeout(error):
                    store.step, store.progress.is_slow = Step.POSTPONED, True
                else:
                    store.fail(error)
                return
        log.debug("Projection %r continues store by store: %s", self._name, error)
        for store in stores:
            store.is_alone = True

    async def _record_failure(self, store: StoreTurn, kind: FailureKind) -> None:
        """Record a store's error in its checkpoint, for other processes. This is best effort."""
        store_id, row, error = store.change.store_id, store.row, store.error
        if row is None or error is None:
            return
        failure = to_failure(kind, error, row.position, row.owner)

        async def record(opened: OpenModel) -> None:
            locked = await opened.lock(self._name, [store_id], lambda: True)
            if not locked.busy and locked.rows.get(store_id) == row:
                checkpoint = Checkpoint(opened.model, self._name, store_id, row.owner)
                checkpoint.layout = opened.checkpoints.layout
                await checkpoint.record_failure(failure)
                await opened.commit(lambda: True)

        is_reachable = self._opened is None or self._opened.is_reachable
        if is_reachable and row.failure != failure and not row.is_lost:
            with suppress(Exception):
                await self._transact(record)

    def _leave_busy(self, store: StoreTurn, row: CheckpointRow | None) -> None:
        store.step, store.busy_row, store.progress.was_busy = Step.BUSY, row, True
        store.progress.served_at = time.monotonic()
        self._has_progressed = True

    # -- checkpoints

    async def _transact(self, transaction: Callable[[OpenModel], Coroutine[object, None, T]]) -> T:
        def start(opened: OpenModel) -> Coroutine[object, None, T]:
            self._opened = opened
            return transaction(opened)

        return await self._models.use(self._key, self._target, start, self)

    def _accept(self, store: StoreTurn, locked: LockedRows) -> CheckpointRow | None:
        """Choose a store's next step. Return its checkpoint if this release may continue it."""
        store_id, progress = store.change.store_id, store.progress
        row = store.row = locked.rows.get(store_id)
        progress.built = None if row is None else row.built
        if store_id in locked.busy:
            self._leave_busy(store, row)
            return None
        progress.was_busy = False
        progress.is_owner = row is not None and row.owner == self._projection.owner
        if row is None:
            progress.is_set_up = False
        elif row.failure is not None and row.failure.kind in ("setup", "lost"):
            pass  # another process has recorded a failure that only TAKE_OVER checks again
        elif row.history == progress.history and (progress.is_owner or self._is_current(row)):
            store.continue_at(row.position)
            return row
        store.step, progress.position = Step.TAKE_OVER, None
        return None

    def _is_current(self, row: CheckpointRow) -> bool:
        if self._opened is not None and self._opened.checkpoints.layout is Layout.POSITIONS:
            return True
        return CheckpointChecks(self._declared, row.release.store).is_current(row.release)

    async def _read_checkpoints(self, stores: Sequence[StoreTurn]) -> None:
        """Read without locks, so as not to disturb another worker that serves these stores."""

        async def read(opened: OpenModel) -> None:
            store_ids = [store.change.store_id for store in stores]
            rows = await opened.read(self._name, store_ids, self._is_overdue)
            for store in stores:
                self._accept(store, rows)

        await self._transact(read)

    async def _check_head(self, store: StoreTurn) -> None:
        checks, progress = CheckpointChecks(self._declared, store.change.store_id), store.progress
        position, progress.position = progress.position or 0, None
        await _refuse_lost_events(store, checks, position)
        store.step, progress.position, self._has_progressed = Step.DONE, position, True

    # -- taking over

    async def _take_over(self, store: StoreTurn) -> None:
        """Run `setup`, check for a gap, and record this release in the checkpoint.

        The gap check holds no lock. If the other release continues, a later step checks its events.
        """
        progress, checks = store.progress, CheckpointChecks(self._declared, store.change.store_id)
        attempts = self._projection.setups.setdefault(self._key, SetupAttempts())

        async def take() -> CheckpointRow | None:
            try:
                return await self._transact(
                    lambda opened: self._set_up_and_take(opened, store, checks, attempts)
                )
            except Exception as error:
                if not is_lock_timeout(error):
                    raise
                attempts.on_timeout(self._name)
                self._leave_busy(store, None)
                return None

        if not progress.is_set_up and time.monotonic() < attempts.not_before:
            self._leave_busy(store, None)
        elif (row := await take()) is not None:
            origin, history = store.origin, progress.history
            await _refuse_lost_events(store, checks, row.position)
            after = _gapless_position(progress, row)
            checked = await checks.check_gap(
                origin, history, row.release, after, row.position, self._is_overdue
            )
            progress.gap_check, progress.served_at = (row.release, checked), time.monotonic()
            if checked == row.position:
                await take()
            self._has_progressed = True
        elif store.step is Step.DONE:
            self._has_progressed = True

    async def _prepare_setup(
        self, opened: OpenModel, checkpoint: Checkpoint, attempts: SetupAttempts
    ) -> bool:
        """Return whether this read model needs `setup`. If so, create its checkpoint table."""
        done_for = attempts.done_for
        opened.checkpoints.layout = Layout.POSITIONS  # the table may be gone
        if done_for is not None and await opened.checkpoints.read(self._name, [done_for]):
            return False
        await checkpoint.lock_schema()  # another turn may finish its attempt meanwhile
        if attempts.done_for not in (done_for, None):
            return False
        if time.monotonic() < attempts.not_before:
            raise ModelInUseError
        await attempts.limit_waits(opened.model)
        await checkpoint.create_table(self._declared.version)
        return True

    async def _set_up_and_take(
        self, opened: OpenModel, store: StoreTurn, checks: CheckpointChecks, attempts: SetupAttempts
    ) -> CheckpointRow | None:
        """Run `setup`, and record this release. Returns the row if a gap must be checked first."""
        store_id, progress, declared = store.change.store_id, store.progress, self._declared
        locked = await opened.lock_store(self._name, store_id, self._is_overdue)
        checkpoint = Checkpoint(opened.model, self._name, store_id, self._projection.owner)
        needs_setup = False
        if not locked.busy:
            # before the row's lock, because this may alter the table
            needs_setup = not progress.is_set_up and await self._prepare_setup(
                opened, checkpoint, attempts
            )
            opened.checkpoints.recheck_layout()
            locked = await opened.lock_rows(self._name, [store_id])
        row = store.row = locked.rows.get(store_id)
        if locked.busy or (row is None and progress.is_set_up):
            self._accept(store, locked)
            return None
        checkpoint.layout = opened.checkpoints.layout
        progress.built = declared.version if row is None else row.built
        # a new store shares the tables of the other stores, so their release applies
        release = row.release if row else await checkpoint.newest_release()
        checks.check_version(release)
        if needs_setup:
            await HandlerRunner(declared, opened.model).run_setup()
        position, has_gap = 0 if row is None else row.position, False
        if row is not None:
            checks.check_history(row, progress.history)
            checks.check_replaced(row, progress.lost_row)
            if row.failure is not None and row.failure.kind == "setup":
                await checkpoint.record_failure(None)
        is_taking = row is None or not self._is_current(row)
        if row is not None and is_taking:
            has_gap = checks.may_have_gap(release, _gapless_position(progress, row), position)
        if is_taking and not has_gap:
            await checkpoint.take_ownership(progress.history, row)
            uses = switch_selection(release.uses, self._projection.selection, position)
            await checkpoint.record_release(declared.version, uses, progress.built)
        if not await opened.commit(lambda: self._stopped):
            return None
        progress.is_set_up, progress.was_busy = True, False
        if needs_setup:
            attempts.on_success(store_id)
        if has_gap:
            return row
        progress.is_owner, progress.gap_check = is_taking, None
        store.continue_at(position)
        if is_taking and store.step is Step.CHECK_HEAD:  # a loss is recorded for the changed row
            store.step = Step.READ_CHECKPOINT
        return None

    # -- events

    async def _read_backlogs(self, stores: Sequence[StoreTurn]) -> list[StoreTurn]:
        """Read until a batch is full, and return the stores that have something to project."""
        ready: list[StoreTurn] = []
        remaining, size = self._declared.batch, 0
        for store in stores:
            await self._attempt([store], self._read_backlog(store))
            if store.step is Step.PROJECT:
                ready.append(store)
                remaining -= len(store.window.events)
                size += sum(len(event.data) for event in store.window.events)
            if remaining <= 0 or size >= BATCH_BYTES or self._is_overdue():
                break
        return ready

    async def _read_backlog(self, store: StoreTurn) -> None:
        """Read one batch. It ends at `head`, so the next change can continue without a read."""
        position, head = store.progress.position or 0, store.change.head
        feed = store.feed
        if feed is None or feed.position != position:
            self._feeds = self._feeds or AsyncExitStack()
            cursor = pyesdb.Cursor(store.progress.history.incarnation, position)
            follower = store.origin.follow(self._projection.selector, cursor)
            store.feed = feed = await self._feeds.enter_async_context(follower)
        batch = await read_batch(feed, self._declared.batch, 0)
        if batch.upto > position:
            store.progress.removals.is_behind |= batch.upto < head
            events = [event for event in batch.events if event.position <= head]
            store.window = _Window(position, min(batch.upto, head), events)
            store.step = Step.PROJECT
        else:
            store.step, self._has_progressed = Step.LAGGING, True

    def _fill_batch(self, stores: Sequence[StoreTurn]) -> Sequence[StoreTurn]:
        """Return the first stores whose events fit into one batch, but at least one store."""
        remaining = self._declared.batch
        for index, store in enumerate(stores):
            remaining -= len(store.window.events)
            if remaining < 0:
                return stores[: index or 1]
        return stores

    async def _retry_conflicts(self, stores: Sequence[StoreTurn]) -> None:
        for retries_left in reversed(range(ATTEMPTS_MAX if len(stores) == 1 else 1)):
            try:
                await self._transact(lambda opened: self._try_batch(opened, stores))
            except Exception as error:
                if not retries_left or self._stopped or not is_retryable_conflict(error):
                    raise
                store_id = stores[0].change.store_id
                log.debug("Projection %r of %r is retrying: %s", self._name, store_id, error)
            else:
                return

    async def _try_batch(self, opened: OpenModel, stores: Sequence[StoreTurn]) -> None:
        """Handle the events of the stores that are free, and advance their checkpoints."""
        store_ids = [store.change.store_id for store in stores]
        wait_s = BLOCKED_S if len(stores) > 1 and self._key.kind == "postgres" else None
        locked = await opened.lock(self._name, store_ids, self._is_overdue, wait_s)
        handlers, limit = HandlerRunner(self._declared, opened.model), self._declared.batch
        start = time.monotonic()
        moves: dict[StoreTurn, Move] = {}
        for store in stores:
            if moves and (self._stopped or time.monotonic() >= start + self._turn_s):
                break
            row = self._accept(store, locked)
            if row is None or store.step is not Step.PROJECT:
                continue
            upto, events = store.window.upto, store.window.events
            if len(events) > limit:
                upto, events = events[limit].position - 1, events[:limit]
            handlers_start = time.monotonic()
            if wait_s:  # a handler that takes this long may have caught the lock's timeout
                handlers.deadline = handlers_start + wait_s
            with process_span(self._name, events):
                await handlers.handle(events)
            if events and self._key.kind == "postgres":  # SQLite has only one writer
                store.progress.is_slow = time.monotonic() - handlers_start >= self._turn_s
            moves[store] = Move(store.change.store_id, row, upto)
        if not moves:
            return
        if not await opened.checkpoints.advance(
            self._name, self._projection.owner, [*moves.values()]
        ):
            checkpoint = Checkpoint(opened.model, self._name, store_ids[0], self._projection.owner)
            raise checkpoint.busy_error("another projector changed its checkpoint")
        if await opened.commit(lambda: self._stopped):
            now = time.monotonic()
            for store, move in moves.items():
                store.progress.is_owner, store.progress.served_at = True, now
                store.is_alone = False
                if store.feed is not None and store.progress.removals.is_behind:
                    events = [e for e in store.window.events if e.position <= move.after]
                    committed = ProjectionBatch(events, move.after)
                    self._unchecked.append((store, store.window.after, committed))
                store.continue_at(move.after)
            self._has_progressed = True
            self._projection.on_batch(now - start)


async def _refuse_lost_events(store: StoreTurn, checks: CheckpointChecks, position: int) -> None:
    head = await checks.find_head(store.origin, store.progress.history, position)
    if isinstance(head, pyesdb.HistoryChanged):
        store.progress.lost_row, store.failure_kind = store.row, "lost"
        raise head


def _gapless_position(progress: StoreProgress, row: CheckpointRow) -> int:
    """The position up to which the gap of the row's release has been checked."""
    release, position = progress.gap_check or (None, 0)
    return position if release == row.release else 0


def _is_cancelling() -> bool:
    """Whether this task was cancelled, and not only a task that a handler has awaited."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0
