"""A disk that stalls: every sync of some processes hangs. Reads and cached writes still work."""

import os
import shutil
import subprocess
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.waiting import until

_CALLS = "fsync,fdatasync"


def can_stall_disks() -> bool:
    """True if strace is installed, and may attach to a process that is not its child."""
    scope = Path("/proc/sys/kernel/yama/ptrace_scope")
    level = int(scope.read_text()) if scope.exists() else 0
    return shutil.which("strace") is not None and level < (3 if os.geteuid() == 0 else 1)


@contextmanager
def stalled_disk(*pids: int, delay_s: float = 3600.0) -> Generator[None]:
    """Delay each sync of these processes, at most until the end of the block.

    Processes that they start meanwhile, such as a restarted nats-server, stall too.
    """
    inject = f"inject={_CALLS}:delay_enter={round(delay_s * 1000)}ms"
    command = ["strace", "-qq", "-f", "-o", os.devnull, "-e", f"trace={_CALLS}", "-e", inject]
    with subprocess.Popen([*command, *(f"-p{pid}" for pid in pids)]) as tracer:
        try:
            until(lambda: tracer.poll() is not None or all(map(_is_traced, pids)))
            assert tracer.poll() is None, f"strace cannot attach to {pids}"
            yield
        finally:
            tracer.kill()


def _is_traced(pid: int) -> bool:
    """True if all threads of a process have a tracer."""
    for status in Path(f"/proc/{pid}/task").glob("*/status"):
        with suppress(OSError):  # the thread has ended
            if "TracerPid:\t0\n" in (text := status.read_text()) and "(zombie)" not in text:
                return False
    return True
