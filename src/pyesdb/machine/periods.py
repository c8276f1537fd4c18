"""The periods of a shared log: their end in the store's file, and their records in the catalog."""

from pyesdb.machine.transaction import Tx
from pyesdb.model.commands import Close, RecordLog
from pyesdb.model.outcomes import Done

PERIODS_SINCE = 3
"""The first machine version of a catalog whose nodes all know these commands."""
CLOSED, SUCCESSOR = "closed", "successor"
"""The keys in `meta` of the number of the last `Close`, and of the stream that it named."""
LOG_RECORDS = "log records"
"""The key in `meta` of the newest version in the table `log_record`, if that table exists."""


def close(tx: Tx, command: Close) -> Done:
    """Record that this entry is the last one of its period."""
    tx.set_meta(CLOSED, tx.state.seq)
    tx.set_meta(SUCCESSOR, command.successor)
    return Done()


def forget_end(tx: Tx) -> None:
    """Forget the periods of a file that was copied, because it begins another log."""
    for key in CLOSED, SUCCESSOR:
        if key in tx.meta:
            tx.drop_meta(key)


def record_log(tx: Tx, command: RecordLog) -> Done:
    """Replace the record of a log if it has the expected version. The outcome says if it had."""
    if LOG_RECORDS not in tx.meta:
        tx.run("create_log_records")
        tx.set_meta(LOG_RECORDS, 0)
    found = tx.all("log_record_version", command.incarnation)
    if command.expected != (found[0][0] if found else 0):
        return Done(value=False)
    version = tx.meta[LOG_RECORDS] + 1
    tx.run("set_log_record", version, command.incarnation, command.record)
    tx.set_meta(LOG_RECORDS, version)
    return Done(value=True)
