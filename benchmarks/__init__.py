"""Side by side measurements, described in DESIGN.md: `python -m benchmarks [--quick]`."""
