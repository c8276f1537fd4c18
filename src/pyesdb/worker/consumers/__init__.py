"""A consumer's turn: claims its events, calls its handler, and settles the events."""
