from tests.support.cluster.encrypted import keyed
from tests.support.cluster.fixtures import cluster, make, nodes, program, raft_group, served

__all__ = ["cluster", "keyed", "make", "nodes", "program", "raft_group", "served"]
