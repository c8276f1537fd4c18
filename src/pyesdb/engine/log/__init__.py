"""Logs that order a store's commands as numbered entries. See DESIGN.md."""
