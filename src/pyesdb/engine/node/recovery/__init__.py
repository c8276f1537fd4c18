"""What an open completes or cleans up after a crash."""
