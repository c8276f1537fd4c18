"""Applications with a worker, a consumer and a projection."""
