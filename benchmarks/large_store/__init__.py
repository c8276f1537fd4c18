"""A tenant with millions of events: `python -m benchmarks.large_store --help`."""
