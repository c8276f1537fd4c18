"""The periods of the logs of a cluster: their records, and how a store sleeps and wakes."""
