"""One worker with thousands of stores."""
