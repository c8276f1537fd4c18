"""What operators see of a server: metrics, traces and logging."""
