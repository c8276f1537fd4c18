"""The HTTP API under /api/v1. `table` lists its routes, and `application` serves them."""
