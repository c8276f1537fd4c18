"""Refuses the file of a store as a read model, because writing to it would damage the store.

Invariant: the file is never opened with a plain `open()`. Closing any descriptor of a file drops
all locks that this process has on that file, including SQLite's.
"""

import os
import sqlite3
from pathlib import Path
from urllib.parse import quote

import pyesdb

_STORE_DIRECTORIES = ("stores", "trash", "drafts", "swap")
_TABLES = ("meta", "state", "mark", "stream", "event", "command")
_store_connections: dict[tuple[int, int], sqlite3.Connection] = {}
"""Connections to files of stores, by inode. They stay open, because this process may have the store
open under another name of the same file."""
REMEMBERED_MAX = 50_000
_read_models: dict[str, tuple[int, ...]] = {}
"""Each read model's file state when this process closed it, by path. A worker may reopen a file
often, and examining it costs as much as opening it."""


def cache_read_model(path: str) -> None:
    """Record a read model that was just closed. It is not examined again while it is unchanged."""
    if len(_read_models) >= REMEMBERED_MAX:
        _read_models.clear()
    if state := _file_state(path):
        _read_models[path] = state


def _file_state(path: str) -> tuple[int, ...]:
    try:
        stat = os.stat(path)
    except OSError, ValueError:
        return ()
    return stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns


def read_inode(path: str) -> tuple[int, ...]:
    """Return a file's device and inode, or () if it is missing."""
    return _file_state(path)[:2]


def refuse_store_file(path: str) -> None:
    """Raise RequestError if a file belongs to a store: its own file, a copy or a backup."""
    if path in _read_models and _read_models[path] == _file_state(path):
        return
    real = os.path.realpath(path)
    if _is_in_database(Path(real)) or _has_store_tables(real):
        raise pyesdb.RequestError(
            f"{path!r} is the file of an event store, or a backup of one, and a projection would "
            "damage it. Nothing was written. Use another file for the read model."
        )


def get_engine_file(target: object) -> str:
    """Return the SQLite file of a SQLAlchemy engine or connection, or ""."""
    url = getattr(getattr(target, "engine", target), "url", None)
    if getattr(url, "drivername", "").partition("+")[0] != "sqlite":
        return ""
    return getattr(url, "database", None) or ""


def _is_in_database(path: Path) -> bool:
    """Whether the path points to a store file inside a database directory."""
    if path.name != "store.db" or len(path.parents) < 3:
        return False
    base = path.parents[2]
    return path.parents[1].name in _STORE_DIRECTORIES and (base / "pyesdb.json").exists()


def _has_store_tables(path: str) -> bool:
    """Whether a file has the tables of a store. The file is opened read-only."""
    try:
        stat = os.stat(path)
    except OSError, ValueError:  # missing, or not a path: reported when it is opened
        return False
    inode = stat.st_dev, stat.st_ino
    if inode in _store_connections:
        return True
    # SQLite names the WAL after the file. For a hard link SQLite would create a second WAL, and
    # share that WAL's index with this process's later connections to the store's own path.
    options = "mode=ro" if stat.st_nlink == 1 else "mode=ro&immutable=1"
    name = f"file:{quote(path)}?{options}"
    try:
        connection = sqlite3.connect(name, uri=True, timeout=0, check_same_thread=False)
    except sqlite3.Error:
        return False
    try:
        rows = connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
    except sqlite3.Error:  # in use, or not a database: reported when it is opened
        rows = []
    if {name for (name,) in rows}.issuperset(_TABLES):
        _store_connections[inode] = connection
        return True
    connection.close()
    return False
