"""One store's part of a turn: its steps, and all transitions between them.

Only `StoreTurn` assigns a step. The code that runs a step calls the method for its outcome:

    step             outcome                                 method            next step
    (a turn begins)                                          begin             1, 2, 3, 4 or DONE
    1 TAKE_OVER      this release may continue the row       on_taken_over     by the position
                     the verdict is a rebuild                on_outdated       7
                     the handlers need a check               on_unknown_code   8
                     they wait for other stores' checks      on_busy           BUSY
                     a part of a gap is not checked yet                        1
    2 READ_CHECKPOINT
                     this release may continue the row       continue_from     by the position
                     the row is missing or needs checks      require_takeover  1
                     a table was dropped                     require_setup     1
    3 READ_BACKLOG   events were read                        on_backlog        4
                     the node lacks the head                 on_lagging        LAGGING
    4 PROJECT        the locked row is not as expected       (as in 2)
                     a new checkpoint's store has rows       on_existing_rows  7
                     the batch has committed                 continue_at       by the position
                     its handlers delay other stores         postpone_slow     POSTPONED
    5 CHECK_HEAD, 6 CHECK_EVENT
                     the store has the events                on_checked        3, 4 or DONE
    7 REBUILD        the schedule has not admitted it        postpone_rebuild  AWAITS_REBUILD
                     it has committed                        on_rebuilt        2
                     the rows may continue without it        require_setup     1
    8 TRY_CODE       the schedule has not admitted it        postpone_rebuild  AWAITS_REBUILD
                     the check has ended                     require_takeover  1
    any step         a lock is taken                         on_busy           BUSY
                     an error                                fail              FAILED
                     ... in 4 or 7, after a skipped `setup`  fail              1

"By the position" is DONE at the head, 5 past the head, 4 if the next events are in memory, and
else 3. Step 6 comes first if the last handled event is not verified yet.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
lazy import asyncio

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import CheckpointRow, History
from pyesdb.projections.checkpoints.failures import FailureKind, is_worth_recording
from pyesdb.projections.many_stores.store_progress import StoreProgress
from pyesdb.projections.transactions.checks import CheckpointChecks
from pyesdb.projections.transactions.origin import (
    BatchReader,
    HeadSummary,
    Origin,
    Window,
    is_confirmed,
)
from pyesdb.projections.transactions.verdict import Gap

type Error = Exception | asyncio.CancelledError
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
    open_store: "Callable[[], pyesdb.Store | pyesdb.AsyncStore]"  # noqa: UP037  (else it imports asyncio)
    """Returns the handle without I/O. Needed only for a backlog, or to check a checkpoint."""
    summary: HeadSummary | None = None
    """The store's summary, until the projection has caught up after a start or a reconnect."""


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
    TRY_CODE = auto()
    """Check whether changed handlers give the same rows; see `CodeTrial`."""
    DONE = auto()
    BUSY = auto()
    LAGGING = auto()
    """The node that was read does not have the head yet."""
    POSTPONED = auto()
    """The store would delay the other stores, and needs its own turn."""
    AWAITS_REBUILD = auto()
    FAILED = auto()


FINAL_STEPS = Step.DONE, Step.BUSY, Step.LAGGING, Step.POSTPONED, Step.AWAITS_REBUILD, Step.FAILED
_FAILURE_KINDS: dict[Step, FailureKind] = {
    Step.TAKE_OVER: "setup",
    Step.PROJECT: "events",
    Step.REBUILD: "events",
}


NO_EVENTS = Window(0, 0, ())


@dataclass(eq=False, slots=True)
class StoreTurn:
    """One store's part of a turn."""

    change: StoreChange
    progress: StoreProgress
    step: Step = Step.TAKE_OVER
    error: Error | None = None
    failure_kind: FailureKind | None = None
    """Set if `error` is to be recorded in the checkpoint."""
    has_failed_commit: bool = False
    """Whether the event of `error` has failed only at the commit."""
    busy_row: CheckpointRow | None = None
    """The checkpoint of a busy store, if it exists and could be read."""
    row: CheckpointRow | None = None
    """The checkpoint as this turn has last read it."""
    committed_row: CheckpointRow | None = None
    """What this turn's last batch has written. The next batch need not judge that row again."""
    is_alone: bool = False
    """Whether the store needs its own transaction, because a shared one has failed."""
    gap: Gap | None = None
    window: Window = NO_EVENTS
    reader: BatchReader | None = None
    _origin: Origin | None = None
    id: str = field(init=False)
    """The store's id."""

    def __post_init__(self) -> None:
        self.id = self.change.store_id

    @property
    def origin(self) -> Origin:
        """The store, which is opened at the first use."""
        self._origin = self._origin or Origin(self.change.open_store())
        return self._origin

    @property
    def takes_single_events(self) -> bool:
        """Whether the next transaction may have only one event."""
        return self.window.after < self.progress.single_until

    async def count_removed(self) -> int | None:
        """Return the number of scavenged events, if the store was restored."""
        if not self.progress.history.continues:
            return None
        summary = self.change.summary
        return summary.removed if summary else await self.origin.count_removed()

    async def check_head(self, checks: CheckpointChecks, position: int) -> None:
        """Raise HistoryChanged if the store lacks events up to a position."""
        head = await checks.find_head(self.origin, self.progress.history, position)
        self.refuse(head if isinstance(head, pyesdb.HistoryChanged) else None)

    def refuse(self, error: pyesdb.HistoryChanged | None) -> None:
        """Raise the error of a check, if any, and remember that the checkpoint is invalid."""
        if error is not None:
            self.progress.lost_row = self.row
            self.failure_kind = "lost"
            raise error

    # -- transitions

    def begin(self, handles: Callable[[pyesdb.RecordedEvent], bool], *, is_checked: bool) -> None:
        """Choose the first step. `is_checked`: the read model's tables need no check."""
        progress = self.progress
        position = progress.position
        after = self.change.after
        head = self.change.head
        if after < head:
            events = [e for e in self.change.events if after < e.position <= head and handles(e)]
            self.window = Window(after, head, events)
        if not progress.is_set_up or progress.gap_check:  # a restored row already has this owner
            self.step = Step.TAKE_OVER
        elif progress.was_busy:  # try the lock first, to avoid reading a backlog needlessly
            self.step = Step.PROJECT
        elif not is_checked or not progress.is_verified:
            self.step = Step.READ_CHECKPOINT
        elif position == head:
            self.step = Step.DONE
        elif position is not None and position < after and progress.is_owner:
            self.step = Step.READ_BACKLOG
        else:
            self.step = Step.PROJECT if after < head else Step.READ_CHECKPOINT

    def continue_at(self, position: int) -> None:
        """Choose the next step for a checkpoint at this position."""
        self.progress.position = self.progress.highest_position = position
        window = self.window
        if position > window.after and window.removed.passed:
            self.window = window = NO_EVENTS  # its count is true only for the whole window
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

    def require_takeover(self) -> None:
        """Continue with a checkpoint that this release has not validated."""
        self.progress.position = None
        self.step = Step.TAKE_OVER

    def require_setup(self) -> None:
        """Like `require_takeover`, and also check whether `setup` must run."""
        self.progress.is_set_up = False
        self.require_takeover()

    def on_set_up(self, row: CheckpointRow) -> None:
        """Record the row that a takeover has committed. A gap check may follow in the same step."""
        self.row = row
        self.progress.built = row.built
        self.progress.losses = row.losses
        self.progress.is_set_up = True
        self.progress.was_busy = False

    def on_taken_over(self, row: CheckpointRow, *, is_owner: bool) -> None:
        """Continue with a checkpoint that records this release."""
        self.progress.is_owner = is_owner
        self.progress.gap_check = None
        self.continue_from(row)

    def on_checked(self, position: int) -> None:
        """Continue after the store has confirmed a checkpoint, which may be past the known head."""
        self.continue_at(position)
        if self.step is Step.CHECK_HEAD:
            self.step = Step.DONE

    def on_backlog(self, window: Window) -> None:
        """Continue with events that were read from the store."""
        self.window = window
        self.step = Step.PROJECT

    def on_lagging(self) -> None:
        """End the turn, because the node has returned no event past the checkpoint."""
        self.step = Step.LAGGING

    def on_outdated(self) -> None:
        """Rebuild rows that are outdated, have a gap, or whose store was set back."""
        self.progress.is_set_up = False
        self.progress.was_busy = False
        self.step = Step.REBUILD

    def on_unknown_code(self) -> None:
        """Check the handlers before they continue the rows."""
        self.progress.is_set_up = False
        self.progress.position = None
        self.step = Step.TRY_CODE

    def on_existing_rows(self) -> None:
        """Rebuild rows that exist before the checkpoint's first batch."""
        self.progress.was_busy = False
        self.step = Step.REBUILD

    def postpone_rebuild(self) -> None:
        """End the turn, and ask for a turn that may rebuild."""
        self.step = Step.AWAITS_REBUILD

    def on_rebuilt(self) -> None:
        """Continue after a rebuild, which has taken over the checkpoint for this release."""
        self.progress.is_set_up = True
        self.progress.position = None
        self.progress.gap_check = None
        self.gap = None
        self.step = Step.READ_CHECKPOINT

    def postpone_slow(self) -> None:
        """End the turn, and share no turn until a batch has been quick."""
        self.progress.is_slow = True
        self.step = Step.POSTPONED

    def on_busy(self, row: CheckpointRow | None, now: float) -> None:
        """End the turn, because another transaction holds a lock."""
        self.busy_row = row
        self.progress.was_busy = True
        self.progress.served_at = now
        self.step = Step.BUSY

    def fail(self, error: Error) -> None:
        """End this store's turn with an error, unless a skipped `setup` may be its cause."""
        if self.progress.has_skipped_setup and self.step in (Step.PROJECT, Step.REBUILD):
            self.progress.has_skipped_setup = False
            self.progress.awaits_setup = True
            self.require_setup()
            return
        if is_worth_recording(error):
            self.failure_kind = _FAILURE_KINDS.get(self.step)
        self.error = error
        self.step = Step.FAILED
