"""A projection's turn: passes the stores' new events to their read models."""
