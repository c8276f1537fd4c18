"""Continuous backup: ships the entries of all stores to a bucket, and restores from it."""
