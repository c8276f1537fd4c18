"""Read models that the parent process had open when this process was forked.

SQLite has one table of its file locks per process. A fork copies the table, but not the locks. A
child that opened the same file would write as if it held them, so this is refused. Inherited
connections are never closed, because that would end a transaction that the parent continues.

A server written in C (uWSGI) forks without calling Python's hooks; `detect_fork` detects that.
"""

import atexit
import os
import sqlite3
from collections.abc import Callable
from typing import Any
from weakref import WeakSet

import pyesdb
from pyesdb.platform.forks import leak, on_fork
from pyesdb.projections.read_models.store_files import read_inode

_connections: WeakSet[OwnConnection] = WeakSet()
_parent_files: set[tuple[int, ...]] = set()
"""The device and inode of each file that the parent had open."""
_hooks: list[Callable[[], None]] = []
_pid = os.getpid()


class OwnConnection(sqlite3.Connection):
    """A connection that this package has opened, and tracks across forks."""

    file: tuple[int, ...] = ()

    def close(self) -> None:
        """See sqlite3."""
        super().close()
        _connections.discard(self)


def connect(path: str, **options: Any) -> OwnConnection:
    """Call `sqlite3.connect`. Raises Forked if the parent had the file open."""
    detect_fork()
    if read_inode(path) in _parent_files:
        raise pyesdb.Forked(
            f"The read model {path!r} was open in the parent when this process was forked: fork "
            "before you project into it, or use multiprocessing with 'spawn'."
        )
    connection = sqlite3.connect(path, factory=OwnConnection, **options)
    connection.file = read_inode(path)
    _connections.add(connection)
    return connection


def register_fork_hook(function: Callable[[], None]) -> None:
    """Register `function` to run in each forked child before the child uses a read model."""
    _hooks.append(function)


def detect_fork() -> None:
    """Run the hooks if this process was forked and the hooks have not run yet."""
    if os.getpid() != _pid:
        _run_hooks()


def _run_hooks() -> None:
    global _pid
    _pid = os.getpid()
    for function in _hooks:
        function()


def _abandon_connections() -> None:
    for connection in list(_connections):
        if connection.file:
            _parent_files.add(connection.file)
        leak(connection)
    _connections.clear()


register_fork_hook(_abandon_connections)
on_fork(after_in_child=_run_hooks)
# otherwise a child that projects nothing would close its parent's connections at exit
atexit.register(detect_fork)
