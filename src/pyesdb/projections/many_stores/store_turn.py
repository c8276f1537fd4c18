"""The state of one store in a worker's projection: between turns, and within one. It has no I/O."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import CheckpointRow, History, Release
from pyesdb.projections.checkpoints.examined_head import HeadSummary, is_confirmed
from pyesdb.projections.checkpoints.failures import FailureKind, is_worth_recording
from pyesdb.projections.checkpoints.losses import NO_LOSSES, Losses
from pyesdb.projections.transactions.origin import BatchReader, Origin, Window

Error = Exception | asyncio.CancelledError
"""A handler raises CancelledError if it awaits a task that was cancelled."""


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
    summary: HeadSummary | None = None
    """The store's summary, until the projection has caught up after a start or a reconnect."""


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
    losses: Losses = NO_LOSSES
    """As last read."""
    highest_position: int = 0
    """If the checkpoint is lower, the read model has gone back."""
    is_verified: bool = False
    """Whether the store still had the last handled event, since the worker last connected."""
    idle_factor: int = 1
    """Multiplies `timeouts.IDLE_S` after PostgreSQL has ended a slow handler's transaction."""
    single_until: int = 0
    """Up to this position, each event gets its own transaction; see `is_deferred_violation`."""
    has_yielded: bool = False
    """Whether its rebuild has waited a turn for the stores that have new events."""
    refusal: str = ""
    """Why its rebuild for this version was rolled back. This worker does not try it again."""

    def get_gapless_position(self, release: Release) -> int:
        """Return the position up to which the gap of a release has been checked."""
        checked_release, position = self.gap_check or (None, 0)
        return position if checked_release == release else 0

    def after_failure(self) -> "StoreProgress":
        """Return the state in which the next turn checks everything."""
        return StoreProgress(
            self.history,
            lost_row=self.lost_row,
            built=self.built,
            losses=self.losses,
            highest_position=self.highest_position,
            idle_factor=self.idle_factor,
            has_yielded=self.has_yielded,
            refusal=self.refusal,
        )


class Step(Enum):
    """The next step of a store's projection. The steps from `DONE` on end its turn."""

    TAKE_OVER = auto()
    """Run `setup`, create the checkpoint, or check another release's checkpoint."""
    READ_CHECKPOINT = auto()
    READ_BACKLOG = auto()
    PROJECT = auto()
    CHECK_HEAD = auto()
    """The checkpoint is past the head: the head is outdated, or the store has lost events."""
    CHECK_EVENT = auto()
    """Check that the store still has the last handled event."""
    REBUILD = auto()
    """See `auto_rebuild`."""
    DONE = auto()
    BUSY = auto()
    LAGGING = auto()
    """The node that was read does not have the head yet."""
    POSTPONED = auto()
    """The store would delay the other stores, and needs its own turn."""
    FAILED = auto()


FINAL_STEPS = Step.DONE, Step.BUSY, Step.LAGGING, Step.POSTPONED, Step.FAILED
_FAILURE_KINDS: dict[Step, FailureKind] = {
    Step.TAKE_OVER: "setup",
    Step.PROJECT: "events",
    Step.REBUILD: "events",
}


_NO_EVENTS = Window(0, 0, ())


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
    window: Window = _NO_EVENTS
    reader: BatchReader | None = None
    _origin: Origin | None = None

    @property
    def origin(self) -> Origin:
        """The store, which is opened at the first use."""
        self._origin = self._origin or Origin(self.change.open_store())
        return self._origin

    @property
    def takes_single_events(self) -> bool:
        """Whether the next transaction may have only one event."""
        return self.window.after < self.progress.single_until

    def continue_at(self, position: int) -> None:
        """Choose the next step for a checkpoint at this position."""
        self.progress.position = self.progress.highest_position = position
        window = self.window
        if position > window.after and window.removed.passed:
            self.window = window = _NO_EVENTS  # its count is true only for the whole window
        if position >= self.change.head:
            self.step = Step.DONE if position == self.change.head else Step.CHECK_HEAD
        elif window.after <= position < window.upto:
            self.step = Step.PROJECT
            if position > window.after:
                unhandled = [event for event in window.events if event.position > position]
                self.window = Window(position, window.upto, unhandled)
        else:
            self.step = Step.READ_BACKLOG

    def continue_from(self, row: CheckpointRow) -> None:
        """Choose the next step for a checkpoint that this release may continue."""
        self.continue_at(row.position)
        if is_confirmed(row, self.change.summary):
            self.progress.is_verified = True
        elif not self.progress.is_verified and self.step is not Step.CHECK_HEAD:
            self.step = Step.CHECK_EVENT

    def fail(self, error: Error) -> None:
        """End this store's turn with an error."""
        if is_worth_recording(error):
            self.failure_kind = _FAILURE_KINDS.get(self.step)
        self.step, self.error = Step.FAILED, error
