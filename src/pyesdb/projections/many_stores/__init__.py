"""The turns that run all batches. In a worker, many stores share connections and transactions."""
