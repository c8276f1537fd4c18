"""Appends and reads of one store, in the caller's process."""
