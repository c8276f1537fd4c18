"""Memory and CPU time that `pyesdb serve` needs while it is idle.

    .venv/bin/python -m benchmarks.idle_server [STORES] [SECONDS]

Prints a line for each state: after the start, after every store was used, and with idle clients.
Linux only, because it reads /proc.
"""

import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack

import pyesdb
from benchmarks.measuring.processes import memory, processor

CLIENTS = 100


def measure(what: str, pid: int, seconds: float) -> None:
    """Print what an idle process uses."""
    time.sleep(2)  # what the last call has left to do
    before = processor(pid)
    time.sleep(seconds)
    share = (processor(pid) - before) / seconds
    print(f"{what:<40} {memory(pid):6.1f} MB  {share:7.2%} of a core", flush=True)


def main(stores: int = 200, seconds: float = 60) -> None:
    """Measure a server on a directory with so many stores of 100 events each."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        with pyesdb.open(folder, durability="os") as db:
            for number in range(stores):
                store = db.create_store(f"tenant-{number}", idle_close_after=5)
                store.append("order", [pyesdb.NewEvent("Placed", {"total": 30})] * 100)
        command = [sys.executable, "-m", "pyesdb.cli", "serve", "--port", "0", "--json"]
        server = stack.enter_context(
            subprocess.Popen([*command, "--data", folder], stdout=subprocess.PIPE, text=True)
        )
        stack.callback(server.terminate)
        assert server.stdout is not None
        url = json.loads(server.stdout.readline())["url"]
        measure("after the start", server.pid, seconds)
        with pyesdb.open(url) as db:
            for store_id in db.list_stores():
                assert len(db.store(store_id).read_all().to_list()) <= 100
        measure(f"after reading {stores} stores", server.pid, seconds)
        for _ in range(CLIENTS):
            stack.enter_context(pyesdb.open(url)).list_stores(prefix="tenant-1")
        measure(f"with {CLIENTS} idle clients", server.pid, seconds)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
