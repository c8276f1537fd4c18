"""Chooses the job of the next turn, and the loop that runs it."""
