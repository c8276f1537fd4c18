"""`pyesdb work` and `pyesdb serve` as processes of any version, which can be started again."""

import os
import signal
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from tests.support.cluster.ports import free_ports
from tests.support.server.serve_command import SERVE
from tests.support.versions.fixtures import ROOT, TODAY
from tests.support.worker.harness import probe

PATIENCE_S = 90.0
"""A wait fails with an explanation after this time. It covers two leases of the default length."""


def wait_for(
    reached: Callable[[], object], explain: Callable[[], str], patience_s: float = PATIENCE_S
) -> None:
    """As `waiting.until`, but fails before the test's timeout, and says what is missing."""
    end = time.monotonic() + patience_s
    while not reached():
        assert time.monotonic() < end, explain()
        time.sleep(0.05)


class Service(ABC):
    """A command of `pyesdb` that answers /health/ready on `port`. It runs and logs in `folder`."""

    module = "pyesdb.cli"

    def __init__(self, folder: Path, name: str, sources: Path = TODAY) -> None:
        self.folder, self.name, self.sources = folder, name, sources
        [self.port] = free_ports(1)
        self.variables: dict[str, str] = {}
        self.wrapper: Sequence[str] = ()
        """A command that runs the command."""
        self._process: subprocess.Popen[bytes] | None = None

    @abstractmethod
    def _arguments(self) -> list[str]: ...

    def begin(self) -> None:
        variables = {
            "PYTHONPATH": f"{self.sources}{os.pathsep}{ROOT}",
            "XDG_STATE_HOME": str(self.folder / "state"),
        }
        with open(self.folder / f"{self.name}.log", "ab") as log:
            self._process = subprocess.Popen(
                [*self.wrapper, sys.executable, "-m", self.module, *self._arguments()],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=self.folder,
                env={**os.environ, **variables, **self.variables},
            )  # fmt: skip

    def start(self) -> None:
        self.begin()
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        wait_for(self._is_ready, lambda: f"{self.name} is not ready: {self.log[-3000:]}")

    def _is_ready(self) -> bool:
        self.check_running()
        return self.is_ready()

    def is_ready(self) -> bool:
        with suppress(ConnectionError):
            return probe(self.port, "/health/ready")[0] == 200
        return False

    @property
    def process(self) -> subprocess.Popen[bytes]:
        assert self._process is not None
        return self._process

    @property
    def log(self) -> str:
        return (self.folder / f"{self.name}.log").read_text("utf-8")

    def check_running(self) -> None:
        assert self.process.poll() is None, f"{self.name} has ended: {self.log[-3000:]}"

    def stop(self) -> None:
        """End it with SIGTERM, which must succeed."""
        self.process.terminate()
        wait_for(lambda: self.process.poll() is not None, lambda: f"{self.name} does not stop")
        assert self.process.returncode == 0, self.log[-3000:]

    def kill(self) -> None:
        if self._process is not None:
            self._process.send_signal(signal.SIGKILL)
            self._process.wait()


class ServerProcess(Service):
    """Serves the directory `data` in its folder."""

    def _arguments(self) -> list[str]:
        return [*SERVE, "--data", "data", "--port", str(self.port)]


class WorkerProcess(Service):
    """Runs the worker `target`, which is MODULE:NAME."""

    def __init__(
        self,
        folder: Path,
        name: str,
        target: str,
        variables: Mapping[str, str],
        sources: Path = TODAY,
    ) -> None:
        super().__init__(folder, name, sources)
        self._target = target
        self.variables |= variables

    def _arguments(self) -> list[str]:
        return ["work", self._target, "--listen", str(self.port)]


def to_url(ports: Sequence[int], token: str = "") -> str:
    hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
    return f"pyesdb://{quote(token, safe='')}@{hosts}" if token else f"pyesdb://{hosts}"
