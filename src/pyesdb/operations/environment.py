"""Checks a database's environment: the interpreter, SQLite, process limits, disk, permissions.

Invariants: no file is created or changed. A store's file or lock file is never opened with a plain
`open()`: closing it would drop the locks that this process holds on it.
"""

import os
import platform
import shutil
import sys
import time
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from importlib import metadata
from pathlib import Path

import pyesdb
from pyesdb.operations.diagnosis import Finding, abridge
from pyesdb.platform import IS_WINDOWS
from pyesdb.platform.files import (
    belongs_to_another_user,
    is_open_to_others,
    is_system_entry,
    is_writable,
    open_unnamed,
    write_at,
)
from pyesdb.platform.mounts import find_file_system
from pyesdb.platform.resources import (
    get_descriptor_limit,
    get_hard_descriptor_limit,
    read_total_cpu_s,
)

SAFE_SQLITE = (3, 51, 3)
"""The first SQLite version that cannot lose commits when the write-ahead log restarts."""

FILES_MIN = 1024
FREE_BYTES_MIN = 100 << 20
FREE_FRACTION_MIN = 0.05
FSYNC_SLOW_MS = 50.0
_FSYNCS = 5

PLACES = (
    "URL", "DATA_DIR", "TOKEN", "TOKEN_FILE", "STORE_ID", "CONFIG", "CLUSTER_SECRET_FILE",
    "NATS_SERVER", "WEBHOOK_SECRET", "PROCESSES",
)  # fmt: skip
"""PYESDB_* variables that are not settings."""


def check_environment(environ: Mapping[str, str]) -> Iterator[Finding]:
    """Check the interpreter, SQLite, the open-file limit and the environment variables."""
    version = ".".join(map(str, sys.version_info[:3]))
    yield Finding("environment", "ok", f"Python {version}, pyesdb {pyesdb.__version__}")
    yield _check_sqlite_version()
    yield from _check_open_file_limit()
    yield from _check_variables(environ)


def _check_sqlite_version() -> Finding:
    for name in ("apsw-sqlite3mc", "apsw"):
        try:
            version = metadata.version(name)
        except metadata.PackageNotFoundError:
            continue
        numbers = tuple(int(part) for part in version.split(".")[:3] if part.isdigit())
        if numbers >= SAFE_SQLITE:
            return Finding("environment", "ok", f"{name} {version}")
        minimum = ".".join(map(str, SAFE_SQLITE))
        return Finding(
            "environment", "problem",
            f"{name} {version} has an SQLite version that can lose commits",
            f"install {name} {minimum} or newer",
        )  # fmt: skip
    return Finding(
        "environment", "hint", "the version of apsw is unknown",
        "install pyesdb and its dependencies as packages",
    )  # fmt: skip


def _check_open_file_limit() -> Iterator[Finding]:
    soft, hard = get_descriptor_limit(), get_hard_descriptor_limit()
    if soft >= FILES_MIN:
        yield Finding("environment", "ok", f"a process may open {soft:,} files")
        return
    yield Finding(
        "environment", "hint",
        f"a process may open {soft:,} files: about {soft // 9:,} stores stay open at once",
        f"raise the limit: `ulimit -n {min(65536, hard)}`, or "
        "LimitNOFILE= of the service",
    )  # fmt: skip


def _check_variables(environ: Mapping[str, str]) -> Iterator[Finding]:
    settings = pyesdb.ServerSettings.__annotations__.keys()
    valid_names = [f"PYESDB_{name.upper()}" for name in (*PLACES, *settings)]
    for name in sorted(environ):
        if name.startswith("PYESDB_") and name not in valid_names:
            matches = get_close_matches(name, valid_names, 1, 0.75)
            overview = "`pyesdb config show` lists the settings"
            advice = f"did you mean {matches[0]}?" if matches else overview
            yield Finding("settings", "hint", f"{name} is not a setting of pyesdb", advice)


def check_disk(base: Path) -> Iterator[Finding]:
    """Check free space, the file system type and fsync latency."""
    space = shutil.disk_usage(base)
    free = f"{space.free / (1 << 30):,.1f} GiB are free on the disk ({detect_file_system(base)})"
    if space.free < FREE_BYTES_MIN:
        yield Finding("disk", "problem", free, "free some space, or appends will raise DiskFull")
    elif space.free < space.total * FREE_FRACTION_MIN:
        yield Finding("disk", "hint", free, "less than 5 % is left: free some space soon")
    else:
        yield Finding("disk", "ok", free)
    yield from _check_fsync_latency(base)


def detect_file_system(base: Path) -> str:
    """Return the type of the file system, if the system reports it."""
    mount = find_file_system(base)
    return mount.kind if mount and mount.kind else "unknown file system"


def _check_fsync_latency(base: Path) -> Iterator[Finding]:
    """Report the median fsync latency, using an anonymous file where the system supports it."""
    try:
        descriptor, is_file = open_unnamed(base)
    except OSError as error:
        yield Finding("disk", "hint", f"fsync was not tried: {error.strerror}")
        return
    try:
        times_ms = [_measure_fsync_ms(descriptor, write=is_file) for _ in range(_FSYNCS)]
    except OSError as error:
        yield Finding(
            "disk", "problem", f"fsync fails: {error.strerror}",
            "choose another disk: acknowledged events may be lost here",
        )  # fmt: skip
        return
    finally:
        os.close(descriptor)
    median_ms = sorted(times_ms)[_FSYNCS // 2]
    what = f"an fsync takes {median_ms:.2f} ms"
    if median_ms > FSYNC_SLOW_MS:
        yield Finding(
            "disk",
            "hint",
            what,
            'each commit waits for an fsync: append in batches, or set durability="os"',
        )
    else:
        yield Finding("disk", "ok", what)


def _measure_fsync_ms(descriptor: int, *, write: bool) -> float:
    if write:
        write_at(descriptor, b"\0" * 4096, 0)
    start = time.perf_counter()
    os.fsync(descriptor)
    return (time.perf_counter() - start) * 1000


def check_permissions(base: Path) -> Iterator[Finding]:
    """Check that directories are 0700, files 0600, and everything belongs to this user."""
    open_to_others: list[str] = []
    owned_by_others: list[str] = []
    unwritable: list[str] = []
    for path in _iter_database_paths(base):
        try:
            status = path.lstat()
        except OSError:
            continue  # deleted meanwhile
        if belongs_to_another_user(status):
            owned_by_others.append(str(path))
        if not is_writable(path):
            unwritable.append(str(path))
        if is_open_to_others(status):
            open_to_others.append(str(path))
    if owned_by_others:
        yield Finding(
            "permissions", "problem", f"these belong to another user: {abridge(owned_by_others)}",
            "use the database as one user: chown -R, while no process has it open",
        )  # fmt: skip
    if open_to_others:
        yield Finding(
            "permissions", "problem", f"other users can read {abridge(open_to_others)}",
            f"chmod -R go-rwx {base}",
        )  # fmt: skip
    if unwritable and not owned_by_others:
        yield Finding(
            "permissions", "problem", f"this user cannot write {abridge(unwritable)}",
            f"chmod -R u+w {base}, or mount the disk for writing",
        )  # fmt: skip
    if not owned_by_others and not open_to_others and not unwritable:
        what = "only this user can read it"
        if IS_WINDOWS:
            what = "this user can write it; the access lists of Windows were not checked"
        yield Finding("permissions", "ok", what)


def _iter_database_paths(base: Path) -> Iterator[Path]:
    """Yield the database's own files and directories. Other files are not checked."""
    yield base
    yield base / "pyesdb.json"
    for name in ("stores", "locks", "trash", "drafts"):
        yield base / name
    yield from (base / "locks" / name for name in list_names(base / "locks"))
    for store_id in list_names(base / "stores"):
        yield (folder := base / "stores" / store_id)
        yield from (folder / name for name in list_names(folder))


def list_names(folder: Path) -> list[str]:
    """Return the sorted names in a folder, or none if it cannot be read."""
    try:
        return sorted(name for name in os.listdir(folder) if not is_system_entry(name))
    except OSError:
        return []


def system() -> str:
    """Return the name and version of the operating system."""
    return f"{platform.system()} {platform.release()}"


class ForeignCpuUsage:
    """Measures the CPU usage of other programs on Linux: all busy time minus this process's."""

    def __init__(self) -> None:
        self._start = time.monotonic()
        self._busy_at_start_s = read_total_cpu_s()
        self._own_at_start_s = _read_own_cpu_s()

    def cores(self) -> float | None:
        """Return the average number of busy cores, or None. Child processes must have exited."""
        busy = read_total_cpu_s()
        if busy is None or self._busy_at_start_s is None:
            return None
        foreign = busy - self._busy_at_start_s - (_read_own_cpu_s() - self._own_at_start_s)
        return round(max(0.0, foreign / (time.monotonic() - self._start)), 2)


def _read_own_cpu_s() -> float:
    return sum(os.times()[:4])  # this process and its children that have ended
