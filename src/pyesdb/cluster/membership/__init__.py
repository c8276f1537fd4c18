"""Which nodes are members of the cluster, as one node knows it."""
