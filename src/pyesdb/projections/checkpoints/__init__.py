"""The checkpoint table, and what its rows record."""
