"""The calls for one store that run no batches: rebuild, check, `forget`, `status`, `wait_for`."""
