"""Tracks which stores have changed, so that workers can be notified."""
