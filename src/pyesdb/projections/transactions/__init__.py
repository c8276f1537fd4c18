"""The steps in a read model that a projector and a worker share."""
