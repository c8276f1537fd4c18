"""Three nodes on one machine."""
