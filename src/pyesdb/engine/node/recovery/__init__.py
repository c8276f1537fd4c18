"""Crash recovery: completes or cleans up interrupted work when a database is opened."""
