"""Raises the catalog of a starting cluster node to `MIN_VERSION`, or to a new cluster's version.

This is the only code that handles a cluster below that version. All other code may propose every
command of that version, because each entry begins with the raise that its file still needs
(`Applier.required_commands`). So a node whose logs are lost can start, and `pyesdb cluster recover`
records the raise with the first new entry.

Invariant: a node opens no store, and proposes only barriers, until all members support the version.
"""

import time
from contextlib import suppress

from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.machine.transaction import newer_machine_error
from pyesdb.engine.node.cluster.replication import Replication
from pyesdb.engine.store.reading import answers
from pyesdb.engine.store.runtime import StoreRuntime
from pyesdb.model.errors import PyesdbError, Unavailable
from pyesdb.runtime.telemetry.log import cluster_logger as logger

MIN_VERSION = 7
"""The lowest machine version at which a cluster runs. Later ones need `pyesdb cluster upgrade`."""
_CATCH_UP_S = 10.0
"""An election takes up to 8 s."""
_RETRY_S = 0.5


def raise_at_start(system: StoreRuntime, replication: Replication) -> None:
    """Raise the version of the catalog `system` if it is too low. Raises NewerFormat.

    Blocks until all members support the version.
    """
    before = system.peek(answers.read_machine_version)
    if before >= MIN_VERSION:
        system.applier.min_machine_version = before
        return
    # The file of a new node begins at `files.MACHINE`, whatever the cluster's version is.
    version = _fetch_first_version(replication)
    if version > MACHINE_VERSION:
        raise newer_machine_error(version)
    if version < MIN_VERSION:
        _wait_for_members(system, replication)
    system.applier.min_machine_version = max(version, MIN_VERSION)
    _try_catch_up(system)


def _fetch_first_version(replication: Replication) -> int:
    """Return the version that all nodes supported when they formed the cluster; 0 if unknown."""
    try:
        return replication.first_machine_version()
    except Unavailable:
        return 0


def _wait_for_members(system: StoreRuntime, replication: Replication) -> None:
    """Wait until all members support `MIN_VERSION`, or the catalog's log shows a raise."""
    reported = ""
    while True:
        _try_catch_up(system)
        version = system.peek(answers.read_machine_version)
        if version >= MIN_VERSION:
            return
        obstacles = _describe_obstacles(replication.fetch_machine_versions())
        if not obstacles:
            logger.info("Raising the cluster from machine version %d to %d.", version, MIN_VERSION)
            return
        if obstacles != reported:
            logger.warning(
                "The cluster has machine version %d, and this node serves only from version %d on. "
                "The version is raised when all nodes support it, but %s. Restart all nodes "
                "together with this release.",
                version,
                MIN_VERSION,
                obstacles,
            )
            reported = obstacles
        time.sleep(_RETRY_S)


def _describe_obstacles(versions: dict[str, int | None]) -> str:
    obstacles: list[str] = []
    for name, version in sorted(versions.items()):
        if version is None:
            obstacles.append(f"node {name} does not answer")
        elif version < MIN_VERSION:
            obstacles.append(f"node {name} supports only version {version}")
    return " and ".join(obstacles)


def _try_catch_up(system: StoreRuntime) -> None:
    """Apply the catalog's log, if it answers. The node reports a lasting failure once it runs."""
    with suppress(PyesdbError):
        system.catch_up(_CATCH_UP_S)
