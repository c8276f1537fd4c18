"""What an operator asks of a cluster: its status, an upgrade, new logs, a take-over."""
