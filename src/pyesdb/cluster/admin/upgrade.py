"""Raises the machine version of a cluster, once every node supports the new version.

The cluster's version is the catalog's version. Each store is upgraded with its next command,
through its own log (`Applier.due`), so all its replicas switch rules at the same entry.

Invariant: a node raises the catalog's version only at an operator's request.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from pyesdb.cluster.peers import answers_of
from pyesdb.embedded.database import node_of
from pyesdb.model.administration import DescribeServer
from pyesdb.model.commands import RaiseMachine, required
from pyesdb.model.errors import ConflictError, Unavailable
from pyesdb.model.results import ClusterUpgrade, ServerState
from pyesdb.telemetry.log import logger

if TYPE_CHECKING:
    from pyesdb.api.sync.database import Database
    from pyesdb.cluster.members import Cluster
    from pyesdb.cluster.peers import Peers

_ASK_S = 5.0
_TIMEOUT_S = 15.0


def upgrade(cluster: Cluster, peers: Peers, database: Database) -> ClusterUpgrade:
    """Raise the cluster's machine version to the highest one that any node supports.

    Raises Unavailable if a node does not answer, and ConflictError if a node lacks that version.
    """
    node = node_of(database)
    known = _ask_all(cluster, peers, database)
    node.system.catch_up(_TIMEOUT_S)
    before = node.machine()
    newest = max(before, *[found.machine for found in known.values()])
    if old := [name for name, found in known.items() if found.machine < newest]:
        what = [f"node {name} supports only {known[name].machine}" for name in old]
        raise ConflictError(
            f"other nodes support machine version {newest}, but {' and '.join(what)}. Nothing was "
            "changed. Install the new release on the older nodes, and try again when all nodes run "
            "it"
        )
    if newest > before:
        node.system.submit(required(RaiseMachine, (node.database, 0), newest, newest), _TIMEOUT_S)
        logger.info("the cluster follows machine version %d now", newest)
    return ClusterUpgrade(before, newest)


def _ask_all(cluster: Cluster, peers: Peers, database: Database) -> dict[str, ServerState]:
    """Ask every node for its current state.

    Cached answers are not used, because a node may now run a different release.
    """
    answers = answers_of(peers, cluster.others, DescribeServer(), _ASK_S)
    if silent := [member.name for member in cluster.others if member.name not in answers]:
        raise Unavailable(
            f"there is no answer from {' and '.join(f'node {name}' for name in silent)}, so it "
            "is unknown which machine version all nodes support. Nothing was changed. Try again "
            "when `pyesdb cluster status` shows that all nodes are running"
        )
    own = database._backend.administer(DescribeServer())  # pyright: ignore[reportPrivateUsage]
    return {cluster.node: own, **answers}
