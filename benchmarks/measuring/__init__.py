"""What all benchmarks share: the workload, the callers, the rounds, and the probes."""
