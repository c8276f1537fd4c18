"""What the figures were measured on: enough to compare, no names of machines or people."""

import platform
import statistics
import sys
import time
from importlib import metadata
from pathlib import Path

from benchmarks.contestants import bare
from benchmarks.contestants.peers import message_db, postgres
from pyesdb.operations.environment import ForeignCpuUsage, system
from pyesdb.platform.resources import count_cores, get_cpu_name

__all__ = ["PACKAGES", "ForeignCpuUsage", "describe", "versions"]

PACKAGES = (
    "pyesdb",
    "apsw",
    "msgspec",
    "umadb",
    "eventsourcing",
    "psycopg",
    "uvicorn",
    "websockets",
)


def _fdatasync_us(folder: Path) -> float:
    samples: list[float] = []
    with bare.disk(folder) as disk:
        for _ in range(300):
            start = time.perf_counter()
            disk.append("", 0, ())
            samples.append((time.perf_counter() - start) * 1e6)
    return round(statistics.median(samples), 1)


def describe(folder: Path) -> dict[str, object]:
    """The machine, with what one 4 KiB append and fdatasync costs in `folder`."""
    return {
        "cpu": get_cpu_name(),
        "cores": count_cores(),
        "system": system(),
        "python": platform.python_version(),
        "fdatasync_us": _fdatasync_us(folder),
        "switch_interval_ms": sys.getswitchinterval() * 1000,
    }


def versions() -> dict[str, str]:
    """Installed versions; a package that runs from its sources has none."""
    found: dict[str, str] = {}
    for package in PACKAGES:
        try:
            found[package] = metadata.version(package)
        except metadata.PackageNotFoundError:
            found[package] = "not installed"
    import apsw

    found["sqlite"] = apsw.sqlitelibversion()
    found["postgresql"] = postgres.version() or "not installed"
    found["message-db"] = message_db.version()
    return found
