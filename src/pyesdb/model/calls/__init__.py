"""Calls as data: queries and administrative requests, and the checks and outcomes of commands."""
