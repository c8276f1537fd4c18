"""Finds the catalog's log for a new node, or creates that log in a new cluster.

The log is created only after every node has confirmed that it has no stores. If a node has stores,
then either the catalog's log was lost, or that node is about to create the logs for its stores
(`take_over`).
"""

import time
from collections.abc import Iterable
from uuid import uuid4

from pyesdb.cluster.logs.presence import Presence, ask_others
from pyesdb.cluster.logs.replication import BEGINS, MACHINE, Replication
from pyesdb.cluster.logs.streams import LogSize
from pyesdb.cluster.members import Cluster
from pyesdb.cluster.nats.connection import NO_STREAM, NatsConnection, StreamError
from pyesdb.engine.log.catalog_periods import SUCCESSOR
from pyesdb.engine.log.periods import FIRST, Period
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.node.catalog.incarnations import random_start_position
from pyesdb.model.errors import Unavailable
from pyesdb.model.names import SYSTEM
from pyesdb.runtime.telemetry.log import cluster_logger as logger

DATABASE = "database"
"""The key of the database identity in the log's metadata."""
_RETRY_S = 0.5
_PATIENCE_S = 10.0
"""After this time, a waiting node logs what it is waiting for."""


def list_catalog_streams(replication: Replication) -> list[str]:
    """Return the `Period.stream` of each catalog stream. Raises Unavailable."""
    keys = replication.streams.list_keys()
    return [*(FIRST.stream for key in keys if key == "0"), *filter(SUCCESSOR.fullmatch, keys)]


def find_catalog(replication: Replication) -> dict[str, str] | None:
    """Return the metadata of any catalog stream, or None if there is none. Raises Unavailable."""
    streams = [FIRST.stream]
    while streams:
        try:
            return replication.streams.fetch_metadata(0, Period(streams[0], 0))
        except StreamError as error:
            if error.number != NO_STREAM:
                raise
        streams = [stream for stream in list_catalog_streams(replication) if stream != streams[0]]
    return None


def find_leftover_logs(replication: Replication) -> list[LogSize]:
    """Return the logs left by an abandoned take-over: store logs that exist without a catalog log.

    Raises Unavailable if a log does not answer.
    """
    logs = replication.streams.list_sizes(replication.streams.fetch_infos(whole=True))
    # check the catalog last: a catalog created in the meantime may have logs with the same names
    return logs if find_catalog(replication) is None else []


def delete_logs(replication: Replication, logs: Iterable[LogSize]) -> None:
    """Delete leftover logs. Otherwise a new store would reuse a log with a wrong first entry."""
    for log in logs:
        logger.warning("Deleting the log of %s: an abandoned take-over left it.", log.store_id)
        replication.delete(log.incarnation)


def _make_catalog(replication: Replication, cluster: Cluster, others: list[Presence]) -> str:
    """Create the catalog's log for an empty database, and return the database identity."""
    if leftovers := find_leftover_logs(replication):
        first = cluster.members[0].name
        if cluster.node != first:  # otherwise a node could delete another node's new logs
            raise Unavailable(
                f"Node {first} has to delete the logs of an earlier cluster: see the log messages "
                "of that node."
            )
        delete_logs(replication, leftovers)
    machine = min([MACHINE_VERSION, *[other.machine for other in others]])
    metadata = {DATABASE: str(uuid4()), BEGINS: str(random_start_position()), MACHINE: str(machine)}
    return replication.create(SYSTEM, 0, 1, metadata)[DATABASE]  # each node writes entry 1 itself


def find_or_make_catalog(
    replication: Replication, connection: NatsConnection, cluster: Cluster, timeout_s: float
) -> str:
    """Find or create the catalog's log, and return the identity of the cluster's database.

    Raises Unavailable if other nodes have stores, but the catalog's log does not appear in time.
    """
    deadline, report_at = time.monotonic() + timeout_s, time.monotonic() + _PATIENCE_S
    owners: list[str] = []
    reported_nodes: list[str] = []
    while True:
        try:
            if (metadata := find_catalog(replication)) is not None:
                return metadata[DATABASE]
            others = ask_others(connection, cluster, deadline - time.monotonic())
            owners = [other.node for other in others if other.has_stores or other.takes_over]
            if not owners:
                return _make_catalog(replication, cluster, others)
            if owners != reported_nodes and time.monotonic() >= report_at:
                logger.info(
                    "Waiting for the logs of the stores on %s. If they are lost, `pyesdb cluster "
                    "recover` makes new ones.",
                    " and ".join(owners),
                )
                reported_nodes = owners
        except Unavailable as error:
            if time.monotonic() >= deadline:
                raise
            logger.debug("The catalog's log is not ready: %s", error)
        if time.monotonic() >= deadline:
            raise Unavailable(
                f"There are stores on {' and '.join(owners)}, but their logs are missing: `pyesdb "
                "cluster recover` makes new ones."
            )
        time.sleep(_RETRY_S)
