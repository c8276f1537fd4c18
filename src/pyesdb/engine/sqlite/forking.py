"""Keeps SQLite correct across a fork.

SQLite has one table of its file locks per process. A fork copies the table, but the child holds
none of these locks: a connection that the child opens to such a file would read and write as if it
held them, while other processes checkpoint and truncate the WAL. So the child must drop everything
in this table before it opens a file:

- Each thread holds a lock of its own while it is inside SQLite (`in_sqlite`). A fork takes the
  locks of all threads first, so no call and no commit is in progress in the copied memory.
- The child closes all inherited connections before it does anything else. Such a close only closes
  descriptors, unmaps memory and releases locks that the child does not have. The close writes no
  file, because it must not checkpoint (NO_CKPT_ON_CLOSE). The parent is not affected.

A connection that is in the middle of a write or of a long statement cannot be closed: then the
child does not open that file. If a thread stays inside SQLite for longer than a fork waits, the
child does not use SQLite at all, because SQLite's mutexes may be locked forever. Both cases raise
`Forked`. A fork by C code calls none of Python's hooks, so the child cleans up later, when
`detect_fork` notices the fork.

Invariants: the parent releases the threads' locks after a fork; a child never writes to a file of
its parent.
"""

import atexit
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Protocol

import apsw

from pyesdb.engine.sqlite.weak_connections import WeakConnections
from pyesdb.model.errors import Forked
from pyesdb.platform.forks import leak, make_fork_mark, on_fork
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.concurrency.gil import forget_long_calls

WAIT_S = 10.0
"""How long a fork waits for threads that are inside SQLite. The wait is long, because an fsync can
take seconds, and after a timeout the child can never use SQLite. Long statements pause after a
twentieth of this time."""
_FIRST_WAIT_S = 0.01
"""A waiting fork unblocks the threads after this time, and then at doubling intervals, because a
thread inside SQLite may be waiting for a thread that the fork blocks."""

_NO_HOOKS = (
    "Python's fork hooks were not called: configure the server to call them (uWSGI: "
    "py-call-uwsgi-fork-hooks = true), or load the application after the fork (uWSGI: lazy-apps "
    "= true)"
)

_mark = make_fork_mark()
_thread_state = threading.local()
"""`lock` is this thread's lock. `member` removes the lock from `_locks` when the thread ends."""
_locks: set[threading.RLock] = set()
_entry_lock = threading.RLock()
"""Held by a fork, so that no further thread begins to use SQLite."""
_fork_lock = threading.RLock()
"""Serializes concurrent forks."""
_detection_lock = threading.RLock()
open_connections: WeakConnections[InheritedConnection] = WeakConnections()
"""The connections of this process."""
_raw_files: set[apsw.VFSFile] = set()
_child_callbacks: list[Callable[[Forked], None]] = []
_fork_requested_at: float | None = None
"""When a thread began to wait for its fork (monotonic seconds); None: no fork waits."""
_is_resetting = False
_inherited = False
_refusal = ""
"""Why this process cannot use SQLite; "" if it can."""


class InheritedConnection(Protocol):
    """A connection that a child abandons."""

    file: tuple[int, int]

    def abandon(self, *, quiet: bool) -> None:
        """Abandon the connection without writing to a file. Call SQLite only if `quiet`."""
        ...


class _LockRegistration:
    """Keeps the lock of a thread in `_locks` until the thread ends."""

    _mark = (0,)
    """Default in case a signal interrupts `__init__`, before the lock is added to `_locks`."""

    def __init__(self, lock: threading.RLock) -> None:
        # Keep references, because at exit this module may be torn down before the thread ends.
        self._lock, self._locks, self._mark = lock, _locks, _mark

    def __del__(self) -> None:
        if self._mark[0]:  # in a child, a lock in the set means that its thread was inside SQLite
            self._locks.discard(self._lock)


def in_sqlite() -> threading.RLock:
    """Return the lock that this thread must hold while it calls SQLite. Use it in a `with` block.

    Inside the block, never wait for another thread. Raises Forked in a child that cannot use
    SQLite.
    """
    if not _mark[0]:
        detect_fork()
        raise Forked
    try:
        lock = _thread_state.lock
    except AttributeError:
        return _register_thread()
    if _fork_requested_at is not None and not lock._is_owned():
        with _entry_lock:  # wait for the fork, which could otherwise starve
            pass
    return lock


def _register_thread() -> threading.RLock:
    if _refusal:
        raise Forked(_refusal)
    lock = threading.RLock()
    member = _LockRegistration(lock)
    with _entry_lock:
        _locks.add(lock)
    _thread_state.member, _thread_state.lock = member, lock
    return lock


def register_child_hook(function: Callable[[Forked], None]) -> None:
    """Call `function` in every child, before its inherited connections are closed.

    The function's argument is the error that inherited handles raise from then on.
    """
    _child_callbacks.append(function)


# -- in the parent


def _before_fork() -> None:
    global _fork_requested_at
    if not _fork_lock.acquire(timeout=WAIT_S):
        return
    _fork_requested_at = time.monotonic()
    deadline = _fork_requested_at + WAIT_S
    wait = Backoff(_FIRST_WAIT_S, WAIT_S)
    while (
        not _block_threads(min(deadline, time.monotonic() + wait.take()))
        and time.monotonic() < deadline
    ):
        _unblock_threads()
        time.sleep(0.001)


def _block_threads(deadline: float) -> bool:
    """Take the locks of all other threads; returns whether none of them is inside SQLite."""
    if not _entry_lock.acquire(timeout=max(0.0, deadline - time.monotonic())):
        return False
    own_lock = getattr(_thread_state, "lock", None)
    other_locks = [lock for lock in _locks.copy() if lock is not own_lock]
    return all(lock.acquire(timeout=max(0.0, deadline - time.monotonic())) for lock in other_locks)


def _unblock_threads() -> None:
    """Release all locks of other threads that this thread holds."""
    own_lock = getattr(_thread_state, "lock", None)
    for lock in (*_locks.copy(), _entry_lock):
        if lock is not own_lock:
            _release_fully(lock)


def _release_fully(lock: threading.RLock) -> None:
    with suppress(RuntimeError):  # this thread does not hold the lock (any more)
        while True:
            lock.release()


def _after_fork_in_parent() -> None:
    global _fork_requested_at
    _fork_requested_at = None
    interrupt: BaseException | None = None
    while True:
        try:
            _unblock_threads()
            _release_fully(_fork_lock)
            break
        except BaseException as error:  # noqa: BLE001  (raised by a signal: first release the locks)
            interrupt = error
    if interrupt is not None:
        raise interrupt


def has_inherited() -> bool:
    """Whether this process is a child whose parent had connections. The child has closed them."""
    return _inherited


def is_fork_waiting() -> bool:
    """Whether a thread is waiting to fork."""
    return _fork_requested_at is not None


def pause_for_fork() -> bool:
    """The progress handler of long statements. It pauses for a fork that has waited too long.

    Returns False, so that SQLite continues. A child cannot close the paused connection.
    """
    since = _fork_requested_at
    if since is not None and time.monotonic() - since >= WAIT_S / 20:
        _wait_for_fork()
    return False


def yield_to_fork() -> None:
    """Pause for a waiting fork. Long work calls this between its statements."""
    if _fork_requested_at is not None:
        _wait_for_fork()


def _wait_for_fork() -> None:
    lock = getattr(_thread_state, "lock", None)
    if lock is not None and lock._is_owned():
        depth = lock._release_save()
        try:
            with _entry_lock:  # the fork holds `_entry_lock`
                pass
        finally:
            lock._acquire_restore(depth)


# -- in the child


def detect_fork() -> None:
    """In a child, run the fork hook if the fork has skipped it."""
    if not _mark[0]:
        with _detection_lock:
            if not _mark[0] and not _is_resetting:
                _reset_in_child(
                    f"a thread of its parent was inside SQLite when it was forked, and {_NO_HOOKS}",
                    Forked(f"The database was opened before the fork, and {_NO_HOOKS}"),
                )


def _after_fork_in_child() -> None:
    global _detection_lock
    _detection_lock = threading.RLock()
    _reset_in_child(
        f"a thread of its parent was inside SQLite for longer than {WAIT_S:g} s when it "
        "forked. Fork again, or start a new process (multiprocessing: 'spawn')",
        Forked(),
    )


def _reset_in_child(reason: str, error: Forked) -> None:
    """Reset all state of this module, so that the child can open new connections."""
    global \
        _locks, \
        _entry_lock, \
        _fork_lock, \
        _refusal, \
        _thread_state, \
        _is_resetting, \
        _fork_requested_at, \
        _inherited
    _is_resetting = True
    forget_long_calls(every_call=True)
    quiet = not _refusal and all(lock.acquire(blocking=False) for lock in _locks)
    if not quiet and not _refusal:
        _refusal = f"This process cannot open a database: {reason}"
    _locks, _thread_state = set[threading.RLock](), threading.local()
    _entry_lock, _fork_lock, _fork_requested_at = threading.RLock(), threading.RLock(), None
    for callback in _child_callbacks:
        callback(error)
    for connection in open_connections:
        _inherited = True
        connection.abandon(quiet=quiet)
    for file in _raw_files.copy():
        if quiet:
            file.xClose()
        else:
            leak(file)
    _raw_files.clear()
    _mark[0] = 1
    _is_resetting = False


def _register_hooks() -> None:
    # A fork calls the last hook first. The hook of thread pools blocks `submit`, which a sweep
    # (`store.writing.pool`) calls inside SQLite, so that hook must be registered before this one.
    # So must the hook of `logging`, because a thread inside SQLite may log.
    import_module("logging")
    import_module("concurrent.futures.thread")
    on_fork(
        before=_before_fork,
        after_in_parent=_after_fork_in_parent,
        after_in_child=_after_fork_in_child,
    )


_register_hooks()
# Detect a fork at exit too, or a child that never used SQLite would close its parent's files.
atexit.register(detect_fork)


# -- files without a connection


@contextmanager
def open_raw_file(
    path: Path, vfs: str = "", access: int = apsw.SQLITE_OPEN_READONLY
) -> Generator[apsw.VFSFile]:
    """Open a database file through a VFS, without a connection. A forked child closes the file."""
    with in_sqlite():
        file = apsw.VFSFile(vfs, str(path), [access | apsw.SQLITE_OPEN_MAIN_DB, 0])
        _raw_files.add(file)
    try:
        yield file
    finally:
        with in_sqlite():
            _raw_files.discard(file)
            file.xClose()
