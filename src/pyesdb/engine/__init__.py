"""The storage engine: all stores of a process, down to their files. See docs/internals.md."""
