"""What the figures were measured on: enough to compare, no names of machines or people."""

import os
import platform
import statistics
import subprocess
import sys
import time
import tomllib
from importlib import metadata
from pathlib import Path

from benchmarks.contestants import bare
from benchmarks.contestants.peers import message_db, postgres
from benchmarks.measuring.releases import LATEST, ROOT
from pyesdb.operations.environment import ForeignCpuUsage, system
from pyesdb.platform.resources import get_cpu_name

__all__ = ["PACKAGES", "ForeignCpuUsage", "describe", "read_version", "versions"]

PACKAGES = (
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
        "cores": os.process_cpu_count() or 1,
        "system": system(),
        "python": platform.python_version(),
        "fdatasync_us": _fdatasync_us(folder),
        "switch_interval_ms": sys.getswitchinterval() * 1000,
    }


def read_version() -> str:
    """The version of the working tree. An environment's metadata may still have an earlier one."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    return project["version"]


def _describe_version() -> str:
    """The version, with a remark if a release of that version has another source."""
    version = read_version()
    show = ["git", "show", f"{LATEST}:pyproject.toml"]
    released = subprocess.run(show, cwd=ROOT, capture_output=True, text=True, check=False)
    if released.returncode or tomllib.loads(released.stdout)["project"]["version"] != version:
        return version
    diff = subprocess.run(["git", "diff", "--quiet", LATEST, "--", "src"], cwd=ROOT, check=False)
    return f"{version} with later changes" if diff.returncode else version


def versions() -> dict[str, str]:
    """Installed versions; a package that runs from its sources has none."""
    version_by_name = {"pyesdb": _describe_version()}
    for package in PACKAGES:
        try:
            version_by_name[package] = metadata.version(package)
        except metadata.PackageNotFoundError:
            version_by_name[package] = "not installed"
    import apsw

    version_by_name["sqlite"] = apsw.sqlitelibversion()
    version_by_name["postgresql"] = postgres.version() or "not installed"
    version_by_name["message-db"] = message_db.version()
    return version_by_name
