"""The interface to a read model, its locks, and the list of its tables."""
