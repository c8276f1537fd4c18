"""Records the periods of a shared log: their end in the store, and their logs in the catalog."""

from collections.abc import Mapping
from typing import Any

from msgspec import UNSET

from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.outcomes import Done
from pyesdb.model.commands import SHARED_LIST, Close, RecordLog

_CLOSED, _SUCCESSOR, _CLOSED_AS = "closed", "successor", "closed as"
"""The `meta` keys for the last `Close`: its entry number, next stream and store identity."""
LOG_RECORDS = "log records"
"""The `meta` key for the newest version in the table `log_record`, if that table exists."""


def close_period(tx: Tx, command: Close) -> Done:
    """Record that this entry is the last one of its period."""
    tx.set_meta(_CLOSED, tx.state.seq)
    tx.set_meta(_SUCCESSOR, command.successor)
    tx.set_meta(_CLOSED_AS, _store_identity(tx.meta))
    return Done()


def last_close(meta: Mapping[str, Any]) -> tuple[int, str]:
    """Return the entry number and successor of a file's last `Close`; 0 if its log had none.

    A restored or copied store starts a new log, so rows of another store are ignored. `Adopt`
    cannot drop them instead, because an earlier release may restore a file of machine version 2
    with these rows.
    """
    is_own = meta.get(_CLOSED_AS) == _store_identity(meta)
    return (meta[_CLOSED], meta[_SUCCESSOR]) if is_own else (0, "")


def _store_identity(meta: Mapping[str, object]) -> str:
    return f"{meta.get('database')} {meta.get('incarnation')}"


def record_log(tx: Tx, command: RecordLog) -> Done:
    """Replace the record of a log if it has the expected version. The outcome is True if so."""
    if LOG_RECORDS not in tx.meta:
        tx.run("create_log_records")
        tx.set_meta(LOG_RECORDS, 0)
    if command.expected != _record_version(tx, command.incarnation):
        return Done(value=False)
    if command.listed is not UNSET and command.listed != _record_version(tx, SHARED_LIST):
        return Done(value=False)
    version = tx.meta[LOG_RECORDS] + 1
    tx.run("set_log_record", version, command.incarnation, command.record)
    tx.set_meta(LOG_RECORDS, version)
    return Done(value=True)


def _record_version(tx: Tx, incarnation: int) -> int:
    rows = tx.all("log_record_version", incarnation)
    return rows[0][0] if rows else 0
