"""A node's background tasks, which check, truncate and move logs and replicas."""
