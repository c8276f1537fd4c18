from tests.support.cluster.fixtures import cluster, make, nodes, program, raft_group, served

__all__ = ["cluster", "make", "nodes", "program", "raft_group", "served"]
