"""The changes of all stores, for workers."""
