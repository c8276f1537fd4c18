"""A cluster: nodes that host replicas of the stores, and a replicated log for every store."""
