"""Rebuilding a lost or damaged catalog from the store files."""
