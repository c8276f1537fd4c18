"""The summary of each store, which workers and monitoring read without opening the store."""
