"""The periodic work of a node: it checks, shortens and moves logs and replicas."""
