"""A cluster of one node, and a stand-in for the program nats-server."""

from pathlib import Path

from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.ports import LOOPBACK
from tests.support.cluster.ports import free_ports


def one() -> tuple[Member, ...]:
    return (Member("a", LOOPBACK, *free_ports(2)),)


def fake(path: Path, answer: str) -> Path:
    path.write_text(f"#!/bin/sh\necho '{answer}'\n")
    path.chmod(0o755)
    return path
