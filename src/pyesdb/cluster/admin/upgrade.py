"""Raises the machine version of a cluster, once every node supports the new version.

The cluster's version is the catalog's version. Each store is upgraded with its next command,
through its own log (`Applier.required_commands`), so its replicas switch rules at the same entry.

Invariant: a running node raises the catalog's version only at an operator's request. For a starting
node, see `engine.node.startup.cluster_version`.
"""

from pyesdb.api.sync.database import Database, backend_of
from pyesdb.cluster.members import Cluster
from pyesdb.cluster.peers import Peers, gather_answers
from pyesdb.embedded.database import node_of
from pyesdb.model.calls.administration import DescribeServer
from pyesdb.model.commands import RaiseMachine, catalog_command
from pyesdb.model.errors import ConflictError, Unavailable
from pyesdb.model.results import ClusterUpgrade, ServerState
from pyesdb.runtime.telemetry.log import cluster_logger as logger

_ASK_S = 5.0
_TIMEOUT_S = 15.0


def upgrade(cluster: Cluster, peers: Peers, database: Database) -> ClusterUpgrade:
    """Raise the cluster's machine version to the highest one that any node supports.

    Raises Unavailable if a node does not answer, and ConflictError if a node lacks that version.
    """
    node = node_of(database)
    states = _ask_all(cluster, peers, database)
    node.system.catch_up(_TIMEOUT_S)
    before = node.machine()
    newest = max(before, *[state.machine for state in states.values()])
    if outdated := [name for name, state in states.items() if state.machine < newest]:
        lags = [f"node {name} supports only {states[name].machine}" for name in outdated]
        raise ConflictError(
            f"Other nodes support machine version {newest}, but {' and '.join(lags)}. Nothing was "
            "changed. Install the new release on the older nodes, and try again when all nodes run "
            "it."
        )
    if newest > before:
        command = catalog_command(RaiseMachine, (node.database, 0), newest, newest)
        node.system.submit(command, _TIMEOUT_S)
        logger.info("The cluster now uses machine version %d.", newest)
    return ClusterUpgrade(before, newest)


def _ask_all(cluster: Cluster, peers: Peers, database: Database) -> dict[str, ServerState]:
    """Ask every node for its current state; a cached answer may be from another release."""
    answers = gather_answers(peers, cluster.others, DescribeServer(), _ASK_S)
    if silent := [member.name for member in cluster.others if member.name not in answers]:
        raise Unavailable(
            f"There is no answer from {' and '.join(f'node {name}' for name in silent)}, so it "
            "is unknown which machine version all nodes support. Nothing was changed. Try again "
            "when `pyesdb cluster status` shows that all nodes are running."
        )
    own = backend_of(database).administer(DescribeServer())
    return {cluster.node: own, **answers}
