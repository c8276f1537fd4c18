"""A real `pyesdb serve` that starts quickly enough for each test, because `launcher` forks it."""

import atexit
import os
import pickle
import signal
import socket
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path
from typing import Any

import pyesdb
from tests.support.clock import shared_clock
from tests.support.options import chosen

ROOT = Path(__file__).parents[3]


@cache
def _connect_to_launcher() -> socket.socket:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    sources = chosen.server or Path(pyesdb.__file__).parents[1]
    descriptors = theirs.fileno(), shared_clock()
    variables = {name: v for name, v in os.environ.items() if not name.startswith("PYESDB_")}
    with theirs:
        launcher = subprocess.Popen(
            [sys.executable, "-m", "tests.support.server.launcher", *map(str, descriptors)],
            stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, pass_fds=descriptors, cwd=ROOT,
            env=variables | {"PYTHONPATH": str(sources)},
        )  # fmt: skip
    atexit.register(launcher.wait)
    atexit.register(ours.close)
    return ours


class StartFailed(Exception):
    """The server has ended without serving. Its log is on stderr."""


class ForkedServer:
    """Serves a directory, which it opens with `options`. `url` has the local token."""

    def __init__(self, data: Path, options: dict[str, Any], *words: str) -> None:
        self._state = tempfile.TemporaryDirectory()
        command = ["serve", "--port", "0", "--data", str(data), "--log-level", "warning", *words]
        variables = {**os.environ, "XDG_STATE_HOME": self._state.name}
        reading, writing = os.pipe()
        request = pickle.dumps((command, options, variables))
        socket.send_fds(_connect_to_launcher(), [request], [writing, 2])
        os.close(writing)
        self._output = os.fdopen(reading)
        self.pid = int(self._output.readline())
        if "serving" not in (line := self._output.readline()):
            self._wait_for_exit()
            raise StartFailed(line)
        self.port = int(line.rpartition(":")[2])
        [token_file] = Path(self._state.name).glob("pyesdb/*.token")
        self.url = f"pyesdb://{token_file.read_text()}@127.0.0.1:{self.port}"

    def close(self) -> None:
        """Stop the server, which must succeed. After a test, kill it, which saves half a second."""
        if os.environ.get("PYTEST_CURRENT_TEST", "").endswith("(teardown)"):
            os.kill(self.pid, signal.SIGKILL)
            assert not self._wait_for_exit(), "The server had already ended."
            return
        os.kill(self.pid, signal.SIGTERM)
        assert (code := self._wait_for_exit()) == "0", f"The server's exit code is {code!r}."

    def _wait_for_exit(self) -> str:
        with self._state, self._output:
            return self._output.read().strip()  # the pipe ends with the last process
