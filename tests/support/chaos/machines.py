"""A network and a disk for each node, so that it can be cut off or run out of space. Needs root.

Each node has a network namespace of its own. A bridge joins them with this process, whose programs
connect to the nodes from outside. The addresses are of the range that is kept for such tests. The
disks are in memory.
"""

import os
import shutil
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Self

_MASK = 24
_TOOL = "ip"
_DISK_BYTES = 512 << 20
_FILLER = "filler"


def missing() -> str:
    """Why this machine cannot have them; "" if it can."""
    if shutil.which(_TOOL) is None:
        return "the program ip is missing (Debian: iproute2)"
    try:
        with TemporaryDirectory() as folder, Machines(["a"]) as machines:
            machines.mount(Path(folder))
            return ""
    except subprocess.CalledProcessError as error:
        return f"{' '.join(error.cmd)}: {error.stderr.decode().strip()}"


class Machines:
    """One for each name, for the duration of a block."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = list(names)
        self._disks: dict[str, Path] = {}
        self._id = f"pyesdb{os.getpid() % 100_000}"
        self._net = f"198.18.{os.getpid() % 256}"

    def __enter__(self) -> Self:
        try:
            _ip("link", "add", self._id, "type", "bridge")
            _ip("addr", "add", f"{self._net}.1/{_MASK}", "dev", self._id)
            _ip("link", "set", self._id, "up")
            for name in self._names:
                self._add(name)
        except BaseException:
            self.__exit__()
            raise
        return self

    def _add(self, name: str) -> None:
        space, cable = self._space(name), self._cable(name)
        _ip("netns", "add", space)
        _ip("link", "add", cable, "type", "veth", "peer", "name", "eth0", "netns", space)
        _ip("link", "set", cable, "master", self._id, "up")
        _ip("-n", space, "addr", "add", f"{self.host(name)}/{_MASK}", "dev", "eth0")
        _ip("-n", space, "link", "set", "lo", "up")
        _ip("-n", space, "link", "set", "eth0", "up")

    def __exit__(self, error: type[BaseException] | None = None, *_: object) -> None:
        for name in self._names:
            with suppress(subprocess.CalledProcessError):
                _ip("netns", "delete", self._space(name))
        for disk in self._disks.values():
            if error is not None:
                shutil.copytree(disk, disk.with_name(f"disk-{disk.name}"))
            with suppress(subprocess.CalledProcessError):
                _run("umount", str(disk))
        with suppress(subprocess.CalledProcessError):
            _ip("link", "delete", self._id)

    def mount(self, folder: Path) -> None:
        """Give each node a disk, which is the folder of its name."""
        for name in self._names:
            disk = folder / name
            disk.mkdir()
            size = f"size={_DISK_BYTES},mode=700"
            _run("mount", "-t", "tmpfs", "-o", size, "tmpfs", str(disk))
            self._disks[name] = disk

    def host(self, name: str) -> str:
        """The address of a node."""
        return f"{self._net}.{self._names.index(name) + 10}"

    def add_ipv6(self, name: str) -> str:
        """Give a node an IPv6 address, too, and return it. Only other nodes can reach it."""
        address = f"2001:2::{self._names.index(name) + 10}"
        _ip("-n", self._space(name), "addr", "add", f"{address}/64", "dev", "eth0", "nodad")
        return address

    def wrapper(self, name: str) -> list[str]:
        """What runs a command where a node is."""
        return [_TOOL, "netns", "exec", self._space(name)]

    def cut_off(self, name: str) -> None:
        """Unplug a node: neither programs nor other nodes reach it."""
        _ip("link", "set", self._cable(name), "down")

    def join(self, name: str) -> None:
        """Plug it in again."""
        _ip("link", "set", self._cable(name), "up")

    def fill(self, name: str) -> None:
        """Leave no space on the disk of a node."""
        with (self._disks[name] / _FILLER).open("wb", 0) as file, suppress(OSError):
            while True:
                file.write(bytes(1 << 20))

    def make_room(self, name: str) -> None:
        """Delete what has filled it."""
        (self._disks[name] / _FILLER).unlink()

    def separate(self, one: str, other: str) -> None:
        """Let two nodes not reach each other. Everything else goes on."""
        self._route("add", one, other)

    def connect(self, one: str, other: str) -> None:
        """Let two separated nodes reach each other again."""
        self._route("delete", one, other)

    def _route(self, change: str, one: str, other: str) -> None:
        for here, there in ((one, other), (other, one)):
            _ip("-n", self._space(here), "route", change, "blackhole", f"{self.host(there)}/32")

    def _space(self, name: str) -> str:
        return f"{self._id}-{name}"

    def _cable(self, name: str) -> str:
        return f"{self._id}-{name}"


def _ip(*arguments: str) -> None:
    _run(_TOOL, *arguments)


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True)
