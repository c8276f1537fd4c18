"""Offline operations on store files that no process has open."""
