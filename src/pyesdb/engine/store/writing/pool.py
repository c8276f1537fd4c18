"""The thread pool that commits for non-blocking callers. All stores of a node share it.

A thread normally commits one store at a time. If many stores wait, it commits them in a *sweep*: it
prepares all their transactions, other threads run the COMMITs concurrently, and the first thread
then answers all callers together. If each thread did more than COMMIT, the threads would trade the
GIL at every statement and system call, and would wake the event loop for each store.

Invariants:
- Every submitted store is committed, and every answer that a sweep holds is delivered.
- If a thread is free, a stalled store delays the others of its sweep by at most twice PATIENCE_S,
  and no sweep holds answers for longer than WAITS_MAX times PATIENCE_S.
- The sweeping thread is `in_sqlite` until all of its transactions have ended.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from pyesdb.engine.sqlite.forking import in_sqlite
from pyesdb.engine.store.writing.commit_threads import CommitThreads
from pyesdb.engine.store.writing.pending import AsyncCall, PendingCall, RemoteCall, Wake, wake_all
from pyesdb.platform.resources import get_descriptor_limit
from pyesdb.runtime.concurrency.shrinking_pool import ShrinkingPool
from pyesdb.runtime.concurrency.threads import start_thread
from pyesdb.runtime.telemetry.log import store_logger as logger

LEADERS = 2
"""The number of threads that prepare transactions. More would only compete for the GIL."""
COMMITTERS = 8
"""The number of threads for a sweep's COMMITs. While syncs are slow, each COMMIT gets one."""
SWEEP_MIN, SWEEP_MAX = 4, 32
"""The minimum and maximum number of stores in a sweep. With fewer, the additional thread switches
cost more than they save. With more, the first store would hold its lock for too long."""
PATIENCE_S, WAITS_MAX = 0.02, 5
"""A sweep adds stores for at most PATIENCE_S. The other leader waits up to WAITS_MAX times that
long while the sweep makes progress, and then delivers the sweep's answers."""
SLOW_THREADS_MAX = 6
"""A volume with 3,000 I/Os a second and 2 ms per sync serves six I/Os at a time. On such a volume,
sixteen threads cost 10 % more CPU time, because they compete for the GIL."""
THREAD_DESCRIPTORS = 8
"""The descriptors reserved for each thread, because its store cannot be closed meanwhile."""
SLOW_SYNC_S, SLOW_FOR_S = 0.001, 0.05
"""The disk is slow once consecutive syncs of at least SLOW_SYNC_S each add up to SLOW_FOR_S. A sync
can also seem slow because its thread waits for the GIL, so one fast sync resets the sum."""
FIRST_COMMIT_SYNCS = 3
"""The first COMMIT after an open also syncs the log's header and its directory."""

Work = Callable[[], None]


class PreparedCommit(NamedTuple):
    """The two remaining steps of a transaction that a sweep has prepared."""

    commit: Work
    """Runs COMMIT and nothing else."""
    finish: Work
    """Answers the calls, and passes the store's leadership on."""


class StoreTurn(NamedTuple):
    """A store whose queued calls need a thread."""

    lead: Work
    """Commits the calls, outside a sweep."""
    is_small: Callable[[], bool]
    """Returns whether the transaction is small enough to join a sweep."""
    prepare: Callable[[Wake], PreparedCommit | None]
    """Applies the calls without committing them. Returns None if another thread leads the store.
    The answered calls will be passed to the given function."""


class _CommitSweep:
    """Stores that are committed together."""

    def __init__(self, committers: CommitThreads, threads_max: int) -> None:
        self.ended = threading.Event()
        self.preparation_ended = threading.Event()
        self.preparation_deadline = time.monotonic() + PATIENCE_S
        self.steps = 0
        """Changes whenever a store has been prepared, committed or finished."""
        self._committers, self._threads_max = committers, threads_max
        self._mutex = threading.Lock()
        self._prepared: deque[PreparedCommit] = deque()
        self._finish_steps: deque[Work] = deque()
        """The `finish` steps of the stores whose COMMIT has returned."""
        self._held_calls: list[PendingCall] = []
        self._holds_answers = True
        """False once the sweep has taken too long. No store then waits for the others."""
        self._open_count = 1
        """The number of open transactions, plus one while more may be prepared."""
        self._all_committed = threading.Event()

    def run(self, turns: Callable[[], StoreTurn | None]) -> None:
        """Commit the stores that `turns()` returns, until it returns None.

        Only this method waits for other threads while `in_sqlite`. That is safe, because a fork
        that cannot proceed unblocks all threads and tries again.
        """
        with in_sqlite():  # no fork may happen between BEGIN and COMMIT
            try:
                for _ in range(SWEEP_MAX):
                    if (turn := turns()) is None:
                        break
                    if (prepared := turn.prepare(self._hold_answers)) is not None:
                        self._add_to_open_count(1)
                        self._prepared.append(prepared)
                    if time.monotonic() >= self.preparation_deadline:
                        break
            finally:
                self.preparation_ended.set()
                self._add_to_open_count(-1)
                self._start_threads(len(self._prepared) - 1)
                self._commit_prepared()
                self._all_committed.wait()
                self._finish_committed()
        self._deliver()

    def unblock(self) -> None:
        """On another thread: continue without the store that delays the sweep."""
        self._deliver()
        if not self._start_threads(len(self._prepared) + len(self._finish_steps)):
            with in_sqlite():
                self._commit_prepared()

    def _start_threads(self, count: int) -> bool:
        """Start up to `count` committers. Return False if no more threads can be started."""
        run, limit = self._committers.run, self._threads_max
        return all(run(self._commit_prepared, limit) for _ in range(min(count, limit)))

    def _commit_prepared(self) -> None:
        """Run COMMITs until none is left. After `unblock`, also finish their stores at once."""
        while True:
            if not self._holds_answers:
                self._finish_committed()
            if (prepared := _pop_first(self._prepared)) is None:
                return
            _run_logged(prepared.commit)
            self._finish_steps.append(prepared.finish)
            self._add_to_open_count(-1)

    def _finish_committed(self) -> None:
        while (finish := _pop_first(self._finish_steps)) is not None:
            with in_sqlite():
                _run_logged(finish)
            self.steps += 1

    def _add_to_open_count(self, change: int) -> None:
        with self._mutex:
            self._open_count += change
            self.steps += 1
            if not self._open_count:
                self._all_committed.set()

    def _hold_answers(self, calls: list[PendingCall]) -> None:
        """Hold the answers for event loops until the sweep ends. Deliver the other answers now."""
        other_calls: list[PendingCall] = []
        with self._mutex:
            for call in calls:
                is_held = self._holds_answers and isinstance(call, (AsyncCall, RemoteCall))
                (self._held_calls if is_held else other_calls).append(call)
        if other_calls:
            wake_all(other_calls)

    def _deliver(self) -> None:
        with self._mutex:
            self._holds_answers = False
            answered, self._held_calls = self._held_calls, []
        wake_all(answered)


def compute_slow_disk_thread_limit() -> int:
    """Return as many threads as an eighth of the descriptor limit allows, but at least two."""
    return max(2, min(SLOW_THREADS_MAX, get_descriptor_limit() // 8 // THREAD_DESCRIPTORS))


class SlowDiskThreads:
    """Extra threads for the stores that join no sweep, used only while the disk syncs slowly.

    On a cloud volume, two leaders would sync two closed stores at a time while the open stores
    wait. On a fast disk, more threads would only compete for the GIL.
    """

    def __init__(self) -> None:
        self._threads = ShrinkingPool(compute_slow_disk_thread_limit(), "pyesdb-slow-disk")
        self._slow_s = 0.0
        """The duration of the latest consecutive slow syncs. A lost update does no harm."""

    def on_synced(self, commit_s: float, *, was_open: bool) -> None:
        """Record the duration of a synced COMMIT."""
        sync_s = commit_s if was_open else commit_s / FIRST_COMMIT_SYNCS
        self._slow_s = self._slow_s + sync_s if sync_s >= SLOW_SYNC_S else 0.0

    @property
    def is_slow(self) -> bool:
        """Whether the latest syncs were slow."""
        return self._slow_s >= SLOW_FOR_S

    def try_run(self, work: Callable[[], None]) -> bool:
        """Run `work` on a thread. Returns False if the disk is fast, or no thread can start."""
        if not self.is_slow:
            return False
        try:
            self._threads.submit(work)
        except RuntimeError:
            return False
        return True

    def shutdown(self) -> None:
        """Wait until the threads have ended."""
        self._threads.shutdown()


class WritePool:
    """The leaders of a node's write queues, for calls whose callers cannot lead."""

    def __init__(self) -> None:
        self._leaders = ThreadPoolExecutor(LEADERS, thread_name_prefix="pyesdb-write")
        self._committers = CommitThreads()
        self.slow_disk = SlowDiskThreads()
        self._mutex = threading.Lock()
        self._waiting_turns: deque[StoreTurn] = deque()
        self._starting_leaders = 0
        """The number of submitted `_lead` calls that have not started yet."""
        self._sweep: _CommitSweep | None = None
        """The sweep that the other leader waits for."""

    def wait_for_preparation(self) -> None:
        """Leave the GIL to a sweep that runs statements, until PATIENCE_S after its start."""
        if (sweep := self._sweep) is not None and not sweep.preparation_ended.is_set():
            sweep.preparation_ended.wait(sweep.preparation_deadline - time.monotonic())

    def run(self, work: Work) -> bool:
        """Run a function on another thread; returns False if no thread is available."""
        try:
            self._leaders.submit(work)
        except RuntimeError:  # the pool is shut down, but queued calls must be finished
            return start_thread(work)
        return True

    def submit(self, turn: StoreTurn) -> bool:
        """Let a thread commit a store's calls; returns False if no thread is available."""
        with self._mutex:
            # A leader runs until no store waits, so only the first stores need to start a leader.
            # The leader starts before the store is added, in case a signal interrupts this thread.
            if len(self._waiting_turns) < LEADERS and self._starting_leaders < LEADERS:
                if not self.run(self._lead):
                    return False
                self._starting_leaders += 1
            self._waiting_turns.append(turn)
        return True

    def _lead(self) -> None:
        """Commit stores in the order of their arrival, until no store is waiting."""
        with self._mutex:
            # a signal may have prevented the increment
            self._starting_leaders = max(0, self._starting_leaders - 1)
        while (work := self._next_work()) is not None:
            _run_logged(work)

    def _next_work(self) -> Work | None:
        with self._mutex:
            if self._sweep is not None:
                return partial(self._wait_for_sweep, self._sweep)
            self._offload_unsweepable(keep=1)
            if not self._waiting_turns:
                return None
            if len(self._waiting_turns) < SWEEP_MIN or not self._waiting_turns[0].is_small():
                return self._waiting_turns.popleft().lead
            threads = SWEEP_MAX if self.slow_disk.is_slow else COMMITTERS
            self._sweep = _CommitSweep(self._committers, threads)
            return partial(self._run_sweep, self._sweep)

    def _offload_unsweepable(self, keep: int) -> None:
        """Move leading stores that cannot join a sweep to slow-disk threads. Needs the mutex."""
        while len(self._waiting_turns) > keep and not self._waiting_turns[0].is_small():
            if not self.slow_disk.try_run(partial(_run_logged, self._waiting_turns[0].lead)):
                return
            self._waiting_turns.popleft()

    def _run_sweep(self, sweep: _CommitSweep) -> None:
        try:
            sweep.run(partial(self._pop_small_turn, sweep))
        finally:
            self._clear_sweep(sweep)
            sweep.ended.set()

    def _pop_small_turn(self, sweep: _CommitSweep) -> StoreTurn | None:
        with self._mutex:
            self._offload_unsweepable(keep=0)
            if self._sweep is sweep and self._waiting_turns and self._waiting_turns[0].is_small():
                return self._waiting_turns.popleft()
        return None

    def _wait_for_sweep(self, sweep: _CommitSweep) -> None:
        """Wait for a sweep instead of competing for the GIL, unless it stalls or takes too long."""
        for _ in range(WAITS_MAX):
            steps = sweep.steps
            if sweep.ended.wait(PATIENCE_S):
                return
            if sweep.steps == steps:
                break
        self._clear_sweep(sweep)
        sweep.unblock()

    def _clear_sweep(self, sweep: _CommitSweep) -> None:
        with self._mutex:
            if self._sweep is sweep:
                self._sweep = None

    def shutdown(self) -> None:
        """Wait until the threads have ended."""
        self._leaders.shutdown(wait=True)
        self.slow_disk.shutdown()
        self._committers.shutdown()


def _run_logged(work: Work) -> None:
    try:
        work()
    except Exception:  # noqa: BLE001  (other stores wait for this thread)
        logger.exception("Committing the calls of a store failed.")


def _pop_first[T](items: deque[T]) -> T | None:
    """Remove and return the first item. Several threads may take items without a lock."""
    try:
        return items.popleft()
    except IndexError:
        return None
