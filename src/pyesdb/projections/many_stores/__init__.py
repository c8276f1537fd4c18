"""A projection in a worker: many stores share a read model's connection and transactions."""
