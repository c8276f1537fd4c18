"""`pyesdb serve --processes N`, with access to its single processes."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

from pyesdb.wire.processes import find_owner
from tests.support.server.monitoring import samples
from tests.support.worker.harness import probe
from tests.support.worker.processes import Service


def one_id_for_each(processes: int, prefix: str) -> list[str]:
    """Store ids with a prefix. Process 0 owns the first, process 1 the second, and so on."""
    return [
        next(id_ for n in count() if find_owner(id_ := f"{prefix}-{n}", processes) == number)
        for number in range(processes)
    ]


def is_running(pid: int) -> bool:
    """False for a process that has ended, even if no parent has collected it."""
    with suppress(OSError):
        state = Path(f"/proc/{pid}/stat").read_text("utf-8").rpartition(") ")[2][0]
        return state != "Z" or len(list(Path(f"/proc/{pid}/task").iterdir())) > 1  # its threads
    return False


class ServerGroup(Service):
    """Serves the directory `data` in its folder, to everybody until it has a token."""

    def __init__(self, folder: Path, processes: int = 3, *options: str) -> None:
        super().__init__(folder, "server")
        self.processes, self.options = processes, options
        self.data, self.url = folder / "data", f"pyesdb://127.0.0.1:{self.port}"

    def _arguments(self) -> list[str]:
        own = "--port", str(self.port), "--processes", str(self.processes)
        return ["serve", "--data", "data", "--insecure", *own, *self.options]

    @property
    def pids(self) -> list[int]:
        """The pids of the processes, by their numbers."""
        pid = self.process.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text("utf-8")
        return [pid, *map(int, children.split())]

    def list_openers(self, store_id: str) -> list[int]:
        """The numbers of the processes that have a file of a store open, even a deleted one."""

        def has_file(pid: int) -> bool:
            for link in Path(f"/proc/{pid}/fd").iterdir():
                with suppress(OSError):
                    target = Path(os.readlink(link))
                    if "store.db" in target.name and target.parent.name.startswith(store_id):
                        return True
            return False

        return [number for number, pid in enumerate(self.pids) if has_file(pid)]

    def read_metrics(self) -> dict[tuple[str, ...], float]:
        status, text = probe(self.port, "/metrics")
        assert status == 200, text
        return samples(text)

    @contextmanager
    def paused(self, number: int) -> Iterator[None]:
        os.kill(pid := self.pids[number], signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)


@contextmanager
def running(server: ServerGroup) -> Iterator[ServerGroup]:
    try:
        server.start()
        yield server
    finally:
        server.kill()
