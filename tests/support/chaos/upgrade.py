"""A cluster begins with the latest release, and is upgraded under load, as the manual says."""

import time
from collections.abc import Callable
from contextlib import suppress
from random import Random

import pyesdb
from pyesdb.operations import cluster
from tests.support.chaos.closed_replicas import list_waiting_files
from tests.support.chaos.combined import wait_until_well
from tests.support.chaos.history import Broken
from tests.support.chaos.load import OUTAGES
from tests.support.chaos.nodes import START_S, Nodes
from tests.support.versions.fixtures import unpack_latest

UPGRADE = "upgrade"
"""Its name among the faults. It comes first, and once."""


def install_release(nodes: Nodes) -> None:
    """Let the first members start with the latest release."""
    folder = nodes.folder.resolve() / "release"
    folder.mkdir()
    unpack_latest(folder)
    nodes.releases.update(dict.fromkeys(nodes.names, folder))


def upgrade(nodes: Nodes, random: Random, wait_for_writes: Callable[[], None]) -> str:
    """Restart each node with today's code, and then raise the machine version.

    The first node also returns to the release once, after a kill.
    """
    names = random.sample(nodes.names, len(nodes.names))
    first = names[0]
    release = nodes.releases[first]

    def resume(name: str) -> None:
        nodes.begin([name])
        wait_until_well(nodes)
        wait_for_writes()
        check_nothing_waits(nodes)

    wait_for_writes()
    nodes.end(first)
    del nodes.releases[first]
    resume(first)
    nodes.crash([first])
    nodes.releases[first] = release
    resume(first)
    for name in names:
        nodes.end(name)
        del nodes.releases[name]
        resume(name)
    return f"upgraded {', '.join(names)}, and {_raise_version(nodes)}"


def check_nothing_waits(nodes: Nodes) -> None:
    """Raise Broken if a node has a file that the release would ignore after a rollback."""
    for name in nodes.names:
        if files := list_waiting_files(nodes.data(name)):
            raise Broken(f"{files[0]} exists before `cluster upgrade`")


def _raise_version(nodes: Nodes) -> str:
    end = time.monotonic() + START_S
    with pyesdb.open(nodes.address()) as db:
        before = cluster.describe(db, "$system").machine
        while time.monotonic() < end:
            with suppress(*OUTAGES):
                after = cluster.upgrade(db).machine
                if after <= before:
                    raise Broken(f"the cluster was already at machine version {before}")
                return f"raised the machine version from {before} to {after}"
            time.sleep(1)
    raise TimeoutError(f"`cluster upgrade` fails for {START_S:.0f} s")
