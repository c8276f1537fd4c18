"""Manages log periods in a cluster: records them, puts stores to sleep and wakes them."""
