"""The memory and the CPU time of another process. Linux only, because it reads /proc."""

import time
from contextlib import suppress
from pathlib import Path


def memory(pid: int) -> float:
    """Resident memory without the pages of files that any process could use, in MB."""
    return _status_mb(pid, "RssAnon:")


def peak_memory(pid: int) -> float:
    """The largest resident size that a process has had, in MB."""
    return _status_mb(pid, "VmHWM:")


def _status_mb(pid: int, field: str) -> float:
    rows = Path(f"/proc/{pid}/status").read_text().splitlines()
    (kib,) = [int(row.split()[1]) for row in rows if row.startswith(field)]
    return kib / 1000 * 1.024


def processor(pid: int) -> float:
    """Processor time of a process so far, in seconds."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) names


def with_children(pid: int) -> list[int]:
    """A process, and the processes that any of its threads has started."""
    pids = [pid]
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):  # the thread has ended
            pids += map(int, children.read_text().split())
    return pids
