"""What `reset` may change in a rebuild."""
