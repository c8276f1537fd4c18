"""Follows the shared log of a replicated store, and applies its entries to this node's file.

A closed replica may keep entries in a second file (`waiting`). Opening the replica applies them.

Invariants:
- No entry is skipped. If one cannot be applied, the store pauses or stops on this node.
- No entry waits while the write connection is open.
"""

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Literal, NamedTuple

from pyesdb.engine.log.contract import Deliver, Log, NotYetError
from pyesdb.engine.log.periods import End, LogProgress
from pyesdb.engine.machine.state import State
from pyesdb.engine.sqlite.errors import MovedError
from pyesdb.engine.sqlite.forking import in_sqlite
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.engine.store.writing.batch import explain_move, internal_error
from pyesdb.engine.store.writing.group_commit import Pause
from pyesdb.engine.store.writing.waiting import WaitingEntries
from pyesdb.engine.store.writing.write_connection import CommitInDoubtError
from pyesdb.model.calls.outcomes import Outcome
from pyesdb.model.commands import (
    Entry,
)
from pyesdb.model.errors import (
    Corrupt,
    Fault,
    NewerFormat,
    PyesdbError,
    StoreFailed,
    Unavailable,
)
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.concurrency.threads import run_despite_signals
from pyesdb.runtime.telemetry.log import store_logger as logger

_RETRY_S = 0.05
_RETRY_MAX_S = 1.0
"""The maximum delay before a failed file is reopened. The delay doubles, starting at _RETRY_S."""

Phase = Literal["starting", "following", "paused", "retrying", "stopped", "closed"]
Event = Literal["open failed", "opened", "write failed", "written", "stop", "close"]

TRANSITIONS: dict[tuple[Phase, Event], Phase] = {
    # starting: the file was not opened yet, so the first entry to deliver is unknown
    ("starting", "open failed"): "starting",
    ("starting", "opened"): "following",
    ("starting", "write failed"): "paused",  # an interrupt came between `Log.start` and "opened"
    ("starting", "stop"): "stopped",
    ("starting", "close"): "closed",
    # following: entries are applied, and calls are sent
    ("following", "write failed"): "paused",
    ("following", "stop"): "stopped",
    ("following", "close"): "closed",
    # paused: an entry could not be written, and the file is closed until the next attempt
    ("paused", "opened"): "retrying",
    ("paused", "stop"): "stopped",
    ("paused", "close"): "closed",
    # retrying: the file is open again, and the log delivers that entry again
    ("retrying", "written"): "following",
    ("retrying", "write failed"): "paused",
    ("retrying", "stop"): "stopped",
    ("retrying", "close"): "closed",
    # closed, stopped: no more entries are applied. The last entry may fail during the close.
    ("closed", "stop"): "stopped",
}
"""The phases of a replica and of its proposer. Any other event leaves the state as it is."""


class ReplicaState(NamedTuple):
    """The state of a replica. It is replaced as a whole, so readers need no lock."""

    phase: Phase
    error: PyesdbError | None = None
    """Why no entry is applied. Calls are refused with this error."""
    entry: int = 0
    """The number of the entry that could not be written."""
    open_error: PyesdbError | None = None
    """While starting: why the last attempt to open the file failed. Each call tries again."""

    @property
    def is_working(self) -> bool:
        """Whether the replica has neither failed to apply an entry, nor been closed."""
        return self.phase in ("starting", "following")


class LogFollower:
    """Applies the entries of a log. One thread at a time uses the file.

    The log calls `deliver`, which must call `apply`. `on_applied` is called after each COMMIT,
    `on_resume` before each start of the log, and `on_error` after a pause or a stop.
    """

    def __init__(
        self,
        applier: Applier,
        log: Log,
        deliver: Deliver,
        on_moved: Callable[[], PyesdbError],
        on_applied: Callable[[Entry, list[Outcome]], None],
        on_resume: Callable[[], None],
        on_error: Callable[[PyesdbError], None],
    ) -> None:
        self._applier, self.log, self._deliver = applier, log, deliver
        self._on_moved, self._on_applied = on_moved, on_applied
        self._on_resume, self._on_error = on_resume, on_error
        self.state = ReplicaState("starting")
        self.waiting = WaitingEntries(applier.file.path)
        self.on_waiting: Callable[[], None] = lambda: None
        """Called after entries were added to `waiting`."""
        self.waiting_error: PyesdbError | None = None
        """Why the last attempt to apply `waiting` failed. Each call tries again."""
        self._is_rewound = False
        """Whether the log must deliver entries again that `waiting` has lost."""
        self._reopen_count = 0
        self._mutex = threading.Lock()
        self._file_released = threading.Condition(self._mutex)
        self.file_user: Pause | None = None
        """The thread that is using the file, to apply entries or to run an exclusive action."""
        self._waiters: set[Pause] = set()
        """The threads that wait for the file. They go first, so reads cannot starve them."""

    def change(self, event: Event, error: PyesdbError | None = None, entry: int = 0) -> None:
        """Make the transition for an event. No other method assigns `state`."""
        with self._mutex:
            old = self.state
            phase = TRANSITIONS.get((old.phase, event))
            if phase in ("starting", "following"):
                self.state = ReplicaState(phase, open_error=error)
            elif phase is not None:
                self.state = ReplicaState(phase, error or old.error, entry or old.entry)

    @property
    def stop_error(self) -> PyesdbError | None:
        """The error that has stopped this replica until the process restarts, if any."""
        state = self.state
        return state.error if state.phase == "stopped" else None

    @property
    def received(self) -> LogProgress:
        """The last entry that is applied or waits. The time is known between entries."""
        last = self.waiting.last  # first, because it is reset after the entries were applied
        applied = self._applier.newest_entry
        clock = self._applier.known.get_clock_at(applied)
        return LogProgress(max(applied, last.entry), max(clock, last.clock))

    def keep_or_apply(self, entries: Sequence[Entry]) -> None:
        """Like `apply`, but let the entries wait if that spares opening the replica."""
        is_closed = self.state.phase == "following" and not self._applier.is_open
        may_wait = is_closed and entries[0].seq == self.received.entry + 1
        if may_wait and self.waiting.is_allowed() and self.waiting.add(entries):
            self.on_waiting()
        else:
            self.apply(entries)

    def apply(self, entries: Sequence[Entry]) -> None:
        """Apply entries, inside `run_exclusively`. Raises NotYetError."""
        for entry in entries:
            phase = self.state.phase
            if phase in ("stopped", "closed"):
                return
            if phase == "paused":
                self._reopen()
                return
            try:
                if self.waiting.size:
                    self._follow()
                if self._is_rewound and entry.seq > self._applier.newest_entry + 1:
                    return  # this delivery began before the log was started again
                with in_sqlite():  # no fork may happen between BEGIN and COMMIT
                    outcomes = self._applier.deliver(entry)
            except Exception as error:  # noqa: BLE001  (no entry may be skipped)
                self._on_apply_error(entry, error)
                return
            self._reopen_count = 0
            self._is_rewound = False
            if phase == "retrying":
                self.change("written")
            if outcomes is not None:
                self._on_applied(entry, outcomes)

    def _on_apply_error(self, entry: Entry, error: Exception) -> None:
        match error:
            case MovedError():
                reason = explain_move(self._on_moved)
                if isinstance(reason, Unavailable):  # the file is back, or will be back soon
                    self._pause(entry, reason)
                else:
                    self._stop(reason)
            case CommitInDoubtError():
                self._pause(entry, error.error)
            case PyesdbError() if not isinstance(error, Fault):
                self._pause(entry, error)
            case _:
                self._halt(entry, error)

    def run_exclusively(self, action: Callable[[], object], *, wait: bool = False) -> bool:
        """Run an action with exclusive use of the file; returns whether the action ran."""
        user = Pause()
        try:
            with self._mutex:
                if not wait and (self.file_user is not None or self._waiters):
                    return False
                while self.file_user is not None:
                    self._waiters.add(user)
                    self._file_released.wait()
                self.file_user = user
            action()
        finally:
            run_despite_signals(partial(self._release_file, user))
        return True

    def _release_file(self, user: Pause) -> None:
        with self._mutex:
            self._waiters.discard(user)
            if self.file_user is user:
                self.file_user = None
                self._file_released.notify_all()

    def start_closed(self, state: State, end: End, cleaned_count: int) -> None:
        """Follow the log without opening the file, of which the caller knows these facts."""

        def start() -> None:
            is_new = self.state.phase == "starting" and not self._applier.known.meta
            if is_new and self.waiting.resume(state.seq):
                self._applier.newest_entry = state.seq
                self._applier.known.assume(state, end, cleaned_count)
                self._start_log(self.received)

        self.run_exclusively(start)

    def open(self, *, wait: bool = False) -> PyesdbError | None:
        """Open the file, and follow the log from its last entry. Return the error on failure.

        Without `wait`, nothing happens if another thread is using the file.
        """
        try:
            self.run_exclusively(self._follow, wait=wait)
        except MovedError:
            failure = explain_move(self._on_moved)
        except Corrupt as error:  # the replica must be copied from another node
            logger.error("The file of a store cannot be opened: %s", error)
            self._stop(failure := error)
        except PyesdbError as error:
            failure = error
        except Exception as error:  # noqa: BLE001  (the calls must get an answer)
            failure = internal_error(error)
        else:
            return None
        self.change("open failed", failure)
        if self.waiting.size:
            self.waiting_error = failure
        return failure

    def _follow(self) -> None:
        if self.state.phase in ("stopped", "closed"):
            return
        with in_sqlite():
            applied = LogProgress(*self._applier.begin())
            self._applier.rollback()
        expected = self.waiting.last.entry
        if self.waiting.size:
            applied = self._apply_waiting(applied)
        if has_lost := applied.entry < expected:
            logger.warning(
                "Waiting entries of %s are lost, and read again.", self._applier.file.path
            )
            self._is_rewound = True
        if has_lost or self.state.phase in ("starting", "paused"):
            self._start_log(applied)
        if 0 < self.state.entry <= applied.entry:  # the entry's COMMIT has failed, but took effect
            self.change("written")

    def _start_log(self, after: LogProgress) -> None:
        self._on_resume()
        self.log.start(after.entry, after.clock, self._deliver)
        self.change("opened")

    def _apply_waiting(self, applied: LogProgress) -> LogProgress:
        """Apply the waiting entries to the open file, and delete them. An error closes the file."""
        applier = self._applier
        try:
            for entry in self.waiting.read(applied.entry):
                with in_sqlite():
                    outcomes = applier.deliver(entry)
                applied = LogProgress(entry.seq, applier.known.clock)
                if outcomes is not None:
                    self._on_applied(entry, outcomes)
            self.waiting.clear()
            self.waiting_error = None
        except BaseException as error:
            applier.close()
            if isinstance(error, CommitInDoubtError):
                raise error.error from error
            raise
        return applied

    def _pause(self, entry: Entry, error: PyesdbError) -> None:
        """Close the file after a failed write. Reopen it now, or at the next delivery.

        Until the entry is applied, calls are refused with the error. Raises NotYetError.
        """
        self.change("write failed", error, entry.seq)
        self._on_error(error)
        self._applier.close()
        if self._reopen_count:
            raise NotYetError(Backoff(_RETRY_S, _RETRY_MAX_S).after(self._reopen_count))
        self._reopen()

    def _reopen(self) -> None:
        """Open the file after a failed write, and follow the log again. Raises NotYetError."""
        self._reopen_count += 1
        try:
            self._follow()
        except MovedError:
            reason = explain_move(self._on_moved)
            if not isinstance(reason, Unavailable):
                self._stop(reason)
        except Fault as fault:
            self._stop(fault)
        except PyesdbError as error:
            logger.warning("A store's file cannot be opened yet: %s", error)
        if self.state.phase == "paused":
            self._applier.close()
            raise NotYetError(Backoff(_RETRY_S, _RETRY_MAX_S).after(self._reopen_count))

    def _halt(self, entry: Entry, error: Exception) -> None:
        """Stop at an entry that cannot be applied."""
        if isinstance(error, (Corrupt, NewerFormat)):
            failure: PyesdbError = error
        else:
            failure = StoreFailed(
                f"Entry {entry.seq} of the store's log cannot be applied on this node "
                f"({type(error).__name__}: {error}). The store stays at entry {entry.seq - 1} "
                "here. Please report this with the traceback in the log."
            )
            failure.__cause__ = error
        logger.error("Entry %s cannot be applied: %s", entry.seq, failure, exc_info=error)
        self._stop(failure)

    def _stop(self, error: PyesdbError) -> None:
        """Stop applying entries on this node. Reads continue."""
        self.change("stop", error)
        self.log.close()
        self._on_error(error)
