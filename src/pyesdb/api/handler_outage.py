"""Detects whether a handler failed because a database or a service that it needs is down.

Only the error is inspected. The libraries that raise such errors are not imported.
"""

import errno
import sqlite3

_OUTAGE_NAMES = {
    "OperationalError",
    "InterfaceError",
    "ConnectionError",
    "ConnectError",
    "TransportError",
}
"""The names that database drivers (PEP 249) and service clients use for connection errors."""
_NETWORK = {errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH}
_SQLITE = {
    sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_FULL,
}  # fmt: skip


class KnownOutage(ConnectionError):
    """An outage that a built-in handler reports. A low `max_retries` does not park the event."""

    failures = 1
    """The event's consecutive outage failures, including uncounted attempts."""


def stray_cancellation_error() -> RuntimeError:
    """Build the error for a handler that raised CancelledError without being cancelled."""
    return RuntimeError(
        "The handler raised CancelledError. If it awaits a task that was cancelled, catch that "
        "error."
    )


def is_outage(error: BaseException | None) -> bool:
    """Return True if the error, or an error in its chain of causes, indicates an outage."""
    is_down = False
    for _ in range(100):  # the chain may contain a cycle
        if error is None:
            break
        if isinstance(error, sqlite3.Error):  # SQLite also uses OperationalError for missing tables
            return getattr(error, "sqlite_errorcode", 0) & 0xFF in _SQLITE
        names = {cls.__name__ for cls in type(error).__mro__}
        is_down = is_down or isinstance(error, TimeoutError) or bool(names & _OUTAGE_NAMES)
        is_down = is_down or (isinstance(error, OSError) and error.errno in _NETWORK)
        error = error.__cause__ or error.__context__
    return is_down
