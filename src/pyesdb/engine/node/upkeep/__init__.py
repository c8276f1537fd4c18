"""A node's background maintenance."""
