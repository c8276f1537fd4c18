"""Counts the calls of fsync and fdatasync in running processes, with Linux's `perf`."""

import os
import shutil
import signal
import subprocess
from collections.abc import Sequence
from functools import cache

_PERF = ("perf", "stat", "-x,", "-e", "syscalls:sys_enter_fdatasync,syscalls:sys_enter_fsync")
UNAVAILABLE = "`perf stat` cannot count system calls: install perf, and run as root"


@cache
def can_count() -> bool:
    """Whether `perf` is installed, and may use the kernel's tracepoints."""
    if not shutil.which(_PERF[0]):
        return False
    return subprocess.run([*_PERF, "true"], capture_output=True, check=False).returncode == 0


class SyncCounter:
    """Counts from its creation until `stop`, also in threads and children that start meanwhile."""

    def __init__(self, pids: Sequence[int]) -> None:
        for _ in range(5):  # perf fails if a thread ends while it attaches
            if self._attach(pids):
                return
            problem = self._perf.communicate()[1]
        raise RuntimeError(f"perf cannot attach: {problem}")  # pyright: ignore[reportPossiblyUnboundVariable]

    def _attach(self, pids: Sequence[int]) -> bool:
        running = ",".join(str(pid) for pid in pids if os.path.exists(f"/proc/{pid}"))
        self._perf = perf = subprocess.Popen(
            [*_PERF, "--delay=-1", "--control=fd:0,1", "--pid", running],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        assert perf.stdout is not None
        print("enable", file=perf.stdin, flush=True)
        return perf.stdout.readline().startswith("ack")

    def stop(self) -> int:
        """Return the count."""
        self._perf.send_signal(signal.SIGINT)
        self._perf.wait()
        rows = [row.split(",") for row in self._perf.communicate()[1].splitlines()]
        counts = [row[0] for row in rows if len(row) > 2 and row[2].startswith("syscalls:")]
        if len(counts) != 2:
            raise RuntimeError(f"perf has printed no counts: {rows}")
        return sum(int(count) for count in counts if count != "<not counted>")  # if none has run
