"""Keeps SQLite correct across a fork.

SQLite has one table of its file locks per process. A fork copies the table, but the child holds
none of these locks: a connection that it opens to such a file would read and write as if it held
them, while other processes move pages and cut off the log. So the child must drop everything in
this table before it opens a file:

- Each thread holds a lock of its own while it is inside SQLite (`in_sqlite`). A fork takes the
  locks of all threads first, so no call and no commit is in progress in the copied memory.
- The child closes all inherited connections before it does anything else. Such a close only closes
  descriptors, unmaps memory and releases locks that the child does not have. It writes no file,
  because it must not move the log (NO_CKPT_ON_CLOSE). The parent is not affected.

A connection that is in the middle of a write or of a long statement cannot be closed: then the
child does not open that file. If a thread stays inside SQLite for longer than a fork waits, the
child does not use SQLite at all, because SQLite's mutexes may be locked forever. Both cases raise
`Forked`. A fork by C code calls no hook of Python's: the child detects it here and does the same
then.

Invariants: the parent keeps no lock taken after a fork; a child never writes to a file of its
parent.
"""

from __future__ import annotations

import atexit
import ctypes
import os
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from importlib import import_module
from typing import Protocol

import apsw

from pyesdb.model.errors import Forked
from pyesdb.model.mutexes import new_rlock
from pyesdb.model.process import fork_mark
from pyesdb.sqlite.weak_connections import WeakConnections

WAIT_S = 10.0
"""How long a fork waits for threads that are inside SQLite. An fsync of a busy disk takes seconds,
and a child that is refused SQLite stays so. Long statements pause after a twentieth of this
time."""
_FIRST_S = 0.01
"""A fork lets the threads continue after this time, then after twice as long, and so on, because a
thread inside SQLite may wait for another one that the fork keeps out."""

_UNTOLD = (
    "Python's fork hooks were not called: configure the server to call them (uWSGI: "
    "py-call-uwsgi-fork-hooks = true), or load the application after the fork (uWSGI: lazy-apps "
    "= true)"
)

_mark = fork_mark()
_here = threading.local()
"""`lock`: the lock of this thread. `member`: removes it from `_locks` when the thread ends."""
_locks: set[threading.RLock] = set()
_joining = new_rlock()
"""Held by a fork, so that no further thread begins to use SQLite."""
_forking = new_rlock()
"""Threads that fork at the same time do so one after the other."""
_noticing = new_rlock()
opened: WeakConnections[Inherited] = WeakConnections()
"""The connections of this process."""
_below: set[apsw.VFSFile] = set()
_child_callbacks: list[Callable[[Forked], None]] = []
_wanted: float | None = None
"""When a thread began to wait for its fork (monotonic seconds); None: no fork waits."""
_beginning = False
_inherited = False
_refusal = ""
"""Why this process cannot use SQLite; "" if it can."""


class Inherited(Protocol):
    """A connection that a child gives up."""

    file: tuple[int, int]

    def leave(self, *, quiet: bool) -> None:
        """Give it up without writing to a file; not `quiet`: also without calling SQLite."""
        ...


class _Member:
    """Keeps the lock of a thread in `_locks` until the thread ends."""

    _mark = (0,)
    """For an object whose creation a signal interrupted: its lock is not in `_locks`."""

    def __init__(self, lock: threading.RLock) -> None:
        # own references: at interpreter exit this module may be gone before the thread
        self._lock, self._locks, self._mark = lock, _locks, _mark

    def __del__(self) -> None:
        if self._mark[0]:  # in a child, a lock in the set tells that its thread was inside SQLite
            self._locks.discard(self._lock)


def in_sqlite() -> threading.RLock:
    """The lock that this thread holds while it calls SQLite, for a `with` block.

    Inside the block, never wait for another thread. Raises Forked in a child that cannot use
    SQLite.
    """
    if not _mark[0]:
        detect_fork()
        raise Forked
    try:
        lock = _here.lock
    except AttributeError:
        return _join()
    if _wanted is not None and not lock._is_owned():
        with _joining:  # threads outside SQLite let the fork pass, or it might never come
            pass
    return lock


def _join() -> threading.RLock:
    if _refusal:
        raise Forked(_refusal)
    lock = new_rlock()
    member = _Member(lock)
    with _joining:
        _locks.add(lock)
    _here.member, _here.lock = member, lock
    return lock


def in_child(function: Callable[[Forked], None]) -> None:
    """Call `function` in every child, before its inherited connections are closed.

    Its argument is the error that inherited handles raise from then on.
    """
    _child_callbacks.append(function)


# -- in the parent


def _before() -> None:
    global _wanted
    if not _forking.acquire(timeout=WAIT_S):
        return
    _wanted = time.monotonic()
    end = _wanted + WAIT_S
    patience = _FIRST_S
    while not _keep_out(min(end, time.monotonic() + patience)) and time.monotonic() < end:
        _let_in()
        time.sleep(0.001)
        patience *= 2


def _keep_out(until: float) -> bool:
    """Take the locks of all other threads; returns whether none of them is inside SQLite."""
    if not _joining.acquire(timeout=max(0.0, until - time.monotonic())):
        return False
    own = getattr(_here, "lock", None)
    others = [lock for lock in _locks.copy() if lock is not own]
    return all(lock.acquire(timeout=max(0.0, until - time.monotonic())) for lock in others)


def _let_in() -> None:
    """Release all locks of other threads that this thread holds."""
    own = getattr(_here, "lock", None)
    for lock in (*_locks.copy(), _joining):
        if lock is not own:
            _give_back(lock)


def _give_back(lock: threading.RLock) -> None:
    with suppress(RuntimeError):  # this thread does not hold it (any more)
        while True:
            lock.release()


def _after() -> None:
    global _wanted
    _wanted = None
    interrupt: BaseException | None = None
    while True:
        try:
            _let_in()
            _give_back(_forking)
            break
        except BaseException as error:  # noqa: BLE001  (raised by a signal: first release the locks)
            interrupt = error
    if interrupt is not None:
        raise interrupt


def inherited() -> bool:
    """Whether this process is a child whose parent had connections. They are closed here."""
    return _inherited


def wanted() -> bool:
    """Whether a thread waits for its fork."""
    return _wanted is not None


def pause_for_fork() -> bool:
    """Progress handler of long statements: pause for a fork that has waited long.

    Returns False, so that SQLite continues. A child cannot close such a connection.
    """
    since = _wanted
    if since is not None and time.monotonic() - since >= WAIT_S / 20:
        _step_aside()
    return False


def yield_to_fork() -> None:
    """Called between the statements of long work: pause for a waiting fork."""
    if _wanted is not None:
        _step_aside()


def _step_aside() -> None:
    lock = getattr(_here, "lock", None)
    if lock is not None and lock._is_owned():
        depth = lock._release_save()
        try:
            with _joining:  # the fork holds it
                pass
        finally:
            lock._acquire_restore(depth)


# -- in the child


def detect_fork() -> None:
    """In a child: do what the fork hook would have done, if the fork did not call it."""
    if not _mark[0]:
        with _noticing:
            if not _mark[0] and not _beginning:
                _begin(
                    f"a thread of its parent was inside SQLite when it was forked, and {_UNTOLD}",
                    Forked(f"the database was opened before the fork, and {_UNTOLD}"),
                )


def _in_child() -> None:
    global _noticing
    _noticing = new_rlock()
    _begin(
        f"a thread of its parent was inside SQLite for longer than {WAIT_S:g} s when it "
        "forked. Fork again, or start a new process (multiprocessing: 'spawn')",
        Forked(),
    )


def _begin(why: str, error: Forked) -> None:
    """Reset all state of this module, so that the child can use SQLite from the beginning."""
    global _locks, _joining, _forking, _refusal, _here, _beginning, _wanted, _inherited
    _beginning = True
    quiet = not _refusal and all(lock.acquire(blocking=False) for lock in _locks)
    if not quiet and not _refusal:
        _refusal = f"this process cannot open a database: {why}"
    _locks, _here = set[threading.RLock](), threading.local()
    _joining, _forking, _wanted = new_rlock(), new_rlock(), None
    for function in _child_callbacks:
        function(error)
    for connection in opened:
        _inherited = True
        connection.leave(quiet=quiet)
    for file in _below.copy():
        if quiet:
            file.xClose()
        else:
            immortal(file)
    _below.clear()
    _mark[0] = 1
    _beginning = False


def immortal(part: object) -> None:
    """Never free an object, because that would close it."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(part))


def _register_hooks() -> None:
    # A fork calls the last hook first. The hook of thread pools blocks `submit`, which a sweep
    # (`store.writing.pool`) calls inside SQLite, so that hook must be registered before this one.
    import_module("concurrent.futures.thread")
    os.register_at_fork(before=_before, after_in_parent=_after, after_in_child=_in_child)


_register_hooks()
# otherwise the exit of a child that used nothing would free, and close, files of its parent
atexit.register(detect_fork)


# -- files without a connection


@contextmanager
def below(file: apsw.VFSFile) -> Generator[apsw.VFSFile]:
    """Register a file that is read without a connection, for the duration of a block."""
    _below.add(file)
    try:
        yield file
    finally:
        with in_sqlite():
            _below.discard(file)
            file.xClose()
