"""Tracks which nodes are members of the cluster, from one node's point of view."""
