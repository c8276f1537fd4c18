"""This node's replicas of the stores of a cluster."""
