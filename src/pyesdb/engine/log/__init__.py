"""Logs: they put the commands of a store in order, as numbered entries. See DESIGN.md."""
