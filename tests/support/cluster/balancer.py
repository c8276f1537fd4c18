"""HAProxy with the configuration of the manual."""

import csv
import socket
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from pyesdb.cluster.members import Member
from tests.support.cluster.ports import free_ports
from tests.support.docs.commands import HOWTO
from tests.support.programs import program
from tests.support.waiting import until


class Balancer:
    """Unless it `ends_sessions`, it leaves open connections alone, like a Kubernetes Service."""

    def __init__(self, members: Iterable[Member], ca: Path, *, ends_sessions: bool) -> None:
        self.port, self._admin_port = free_ports(2)
        page = (HOWTO / "deploy-server.md").read_text("utf-8")
        section = page.partition("\n## Load balancer\n")[2]
        text = section.partition("```text\n")[2].partition("```")[0]
        text = text.replace("bind :2115", f"bind 127.0.0.1:{self.port}")
        text = text.replace("/etc/pyesdb/ca.pem", str(ca))
        for member in members:
            text = text.replace(f"{member.name}.example.com:2115", f"{member.host}:{member.port}")
        assert ":2115\n" not in text
        if not ends_sessions:
            text = text.replace("default-server on-marked-down shutdown-sessions", "")
        file = ca.with_name(f"haproxy-{self.port}.cfg")
        admin = f"stats socket ipv4@127.0.0.1:{self._admin_port} level admin"
        file.write_text(f"global\n maxconn 200\n {admin}\n{text}")
        self._process = subprocess.Popen([program("haproxy", "/usr/sbin/haproxy"), "-f", file])
        until(self._has_started)

    def _has_started(self) -> bool:
        assert self._process.poll() is None
        with suppress(ConnectionError):
            return bool(self._ask("show stat"))
        return False

    def _ask(self, command: str) -> list[str]:
        with socket.create_connection(("127.0.0.1", self._admin_port)) as admin:
            admin.sendall(f"{command}\n".encode())
            with admin.makefile(encoding="ascii") as answer:
                return answer.readlines()

    def _row(self, node: str) -> dict[str, str]:
        rows = csv.DictReader(self._ask("show stat"))
        return next(row for row in rows if (row["# pxname"], row["svname"]) == ("ready", node))

    def is_up(self, node: str) -> bool:
        return self._row(node)["status"].startswith("UP")

    def times_down(self, node: str) -> int:
        return int(self._row(node)["chkdown"])

    def set_weight(self, nodes: str, weight: int) -> None:
        """Nodes with the weight 0 get no new connections."""
        for node in nodes:
            self._ask(f"set weight ready/{node} {weight}")

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
