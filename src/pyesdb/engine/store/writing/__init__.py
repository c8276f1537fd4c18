"""The write path of a store has four steps.

1. `group_commit`: a caller queues its command as a pending call (`pending`). One caller leads.
2. `batch`: the leader takes queued calls into a batch, which becomes one log entry.
3. `applier`: the entry is applied by the machine, and committed, in one SQLite transaction.
4. `batch`: after COMMIT each call of the batch is answered.
"""
