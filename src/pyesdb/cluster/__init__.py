"""A cluster: nodes that keep replicas of the stores, and a replicated log for every store."""
