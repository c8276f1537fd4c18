"""The nats-server of a node: its program, configuration and process, and requests to it."""
