"""Signals and threads. Nothing here knows about stores. See DESIGN.md."""
