"""A suspended command ends if it gets SIGTERM and continues, as with `kill %1` or systemd.

The kernel gives the pending signal to whichever thread continues first. These tests always choose a
thread other than the main thread, which is the only one that runs Python's signal handlers.
"""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import pyesdb
from tests.support.cluster.fixtures import program

__all__ = ["program"]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="it reads a thread's state from /proc"),
]

MAIN = """
import os, signal, sys, threading, time
from pathlib import Path
from pyesdb.cli import run_process

def count_waits():
    lines = Path(f"/proc/self/task/{os.getpid()}/status").read_text().splitlines()
    return [line for line in lines if line.startswith(("State", "voluntary"))]

def receive_sigterm():
    os.read(0, 1)
    while signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        time.sleep(0.1)
    before = None
    while (now := count_waits()) != before or "sleeping" not in now[0]:
        before = now
        time.sleep(0.1)
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)

threading.Thread(target=receive_sigterm, daemon=True).start()
run_process()
"""
APP = """
from pyesdb import select
from pyesdb.worker import AsyncWorker, Worker

threads, tasks = Worker(), AsyncWorker()
for worker in (threads, tasks):
    worker.consumer("mails", select.everything)(lambda store, event: None)
"""
COMMANDS = {
    "work": ("work app:threads --data data", "has started"),
    "async work": ("work app:tasks --data data", "has started"),
    "serve": ("serve --data data --port 0", "pyesdb://"),
    "backup ship": ("backup ship {bucket} --data data", ""),
    "sub push": ("sub push mails http://127.0.0.1:{port} --data data", "mails"),
    "cluster dev": ("cluster dev --data nodes", "the cluster is at"),
}
"""Each command that handles SIGTERM and runs until then, and what it prints when it runs."""


@pytest.mark.parametrize(
    "name", [pytest.param(n, marks=pytest.mark.long) if "cluster" in n else n for n in COMMANDS]
)
def test_a_command_ends_if_another_thread_receives_sigterm(
    name: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    words, started = COMMANDS[name]
    if name == "cluster dev":
        request.getfixturevalue("program")
    (tmp_path / "app.py").write_text(APP)
    with pyesdb.open(tmp_path / "data") as db:
        db.store().save_subscription("mails", pyesdb.select.everything)
    endpoint = socket.create_server(("127.0.0.1", 0))
    values = {"port": endpoint.getsockname()[1], "bucket": (tmp_path / "bucket").as_uri()}
    with (
        endpoint,
        subprocess.Popen(
            [sys.executable, "-uc", MAIN, *words.format(**values).split()],
            cwd=tmp_path,
            env={**os.environ, "PYESDB_WEBHOOK_SECRET": "whsec_" + "a" * 32},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process,
    ):
        assert process.stdout is not None
        try:
            printed = ""
            while started not in printed:
                line = process.stdout.readline()
                assert line, printed
                printed += line
            printed += process.communicate("!", timeout=60)[0]
            assert process.returncode == 0, printed
        finally:
            process.terminate()
