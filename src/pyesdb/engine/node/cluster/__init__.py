"""The state of a cluster node: its logs and their periods, and its replicas' keys."""
