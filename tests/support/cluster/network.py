"""Runs commands on several machines that know each other by name. Needs root.

A machine is a network namespace with an IPv4 address, an IPv6 address and a shared hosts file.
It has no default route, and its commands inherit no variables.
"""

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.chaos.machines import Machines, missing
from tests.support.waiting import until

Variables = Mapping[str, str]
_WITH_HOSTS = ("unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"')


class Network:
    """The machines of one test. `programs` is the first folder of their PATH."""

    def __init__(self, machines: Machines, folder: Path, programs: Path) -> None:
        self.machines = machines
        self._folder = folder
        self._hosts = folder / "hosts"
        self._hosts.write_text("127.0.0.1 localhost\n")
        self._variables = {"PATH": f"{programs}:{os.environ['PATH']}", "HOME": str(folder)}
        self._logs: dict[subprocess.Popen[bytes], Path] = {}

    def add_name(self, machine: str, name: str) -> None:
        """Let a host name resolve to the IPv4 address of a machine."""
        with self._hosts.open("a") as file:
            file.write(f"{self.machines.host(machine)} {name}\n")

    def attempt(
        self, machine: str, words: Sequence[str | Path], variables: Variables | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run a command that may fail."""
        return subprocess.run(
            self._command(machine, words),
            env={**self._variables, **(variables or {})},
            cwd=self._folder, capture_output=True, text=True, check=False,
        )  # fmt: skip

    def run(
        self, machine: str, words: Sequence[str | Path], variables: Variables | None = None
    ) -> str:
        """Run a command that must succeed, and return its output."""
        done = self.attempt(machine, words, variables)
        assert done.returncode == 0, done
        return done.stdout

    def repeat(
        self, machine: str, words: Sequence[str | Path], variables: Variables | None = None
    ) -> None:
        """Repeat a command until it succeeds. Fail if a started process exits meanwhile."""

        def has_succeeded() -> bool:
            self.check_running()
            return self.attempt(machine, words, variables).returncode == 0

        until(has_succeeded)

    def start(
        self, machine: str, words: Sequence[str | Path], variables: Variables | None = None
    ) -> subprocess.Popen[bytes]:
        """Start a process, which runs until `stop` or the end of the test."""
        log = self._folder / f"{machine}.log"
        with log.open("ab") as file:
            process = subprocess.Popen(
                self._command(machine, words),
                env={**self._variables, **(variables or {})},
                cwd=self._folder, stdin=subprocess.DEVNULL, stdout=file, stderr=file,
            )  # fmt: skip
        self._logs[process] = log
        return process

    def check_running(self) -> None:
        """Fail with its log if a started process has exited."""
        for process, log in self._logs.items():
            assert process.poll() is None, log.read_text()

    def stop(self, process: subprocess.Popen[bytes]) -> None:
        """Send SIGTERM, and check that the process exits with 0."""
        process.terminate()
        self.wait_for_exit(process, 0)

    def wait_for_exit(self, process: subprocess.Popen[bytes], code: int) -> str:
        """Wait until a process exits with `code`, and return its machine's log."""
        process.wait()
        said = self._logs.pop(process).read_text()
        assert process.returncode == code, said
        return said

    def close(self) -> None:
        for process in self._logs:
            process.terminate()
        for process in self._logs:
            process.wait()

    def _command(self, machine: str, words: Sequence[str | Path]) -> list[str]:
        return [*self.machines.wrapper(machine), *_WITH_HOSTS, *map(str, [self._hosts, *words])]


def skip_without_namespaces() -> None:
    if reason := missing():
        pytest.skip(f"network namespaces need root and iproute2: {reason}")


@contextmanager
def network_of(
    names: str, folder: Path, programs: Path = Path(sys.executable).parent
) -> Iterator[Network]:
    """Create a machine for each letter, or skip the test."""
    skip_without_namespaces()
    with Machines(names) as machines:
        network = Network(machines, folder, programs)
        try:
            yield network
        finally:
            network.close()
