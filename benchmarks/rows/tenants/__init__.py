"""Thousands of stores in one directory or on one server."""
