from tests.support.cluster.fixtures import cluster, make, nodes, program, served

__all__ = ["cluster", "make", "nodes", "program", "served"]
