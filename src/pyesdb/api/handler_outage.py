"""Whether a handler failed because something that it needs is down: a database or a service.

The error tells it; the libraries that raise such errors are not imported.
"""

import errno
import sqlite3

_AWAY = {"OperationalError", "InterfaceError", "ConnectionError", "ConnectError", "TransportError"}
"""What drivers of databases (PEP 249) and clients of services call it."""
_NETWORK = {errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH}
_SQLITE = {
    sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_IOERR,
    sqlite3.SQLITE_FULL,
}  # fmt: skip


def is_outage(error: BaseException | None) -> bool:
    """Whether an error, or one that it came from, says so."""
    found = False
    for _ in range(100):  # a chain may lead to itself
        if error is None:
            break
        if isinstance(error, sqlite3.Error):  # there a missing table is an OperationalError, too
            return getattr(error, "sqlite_errorcode", 0) & 0xFF in _SQLITE
        names = {cls.__name__ for cls in type(error).__mro__}
        found = found or isinstance(error, TimeoutError) or bool(names & _AWAY)
        found = found or (isinstance(error, OSError) and error.errno in _NETWORK)
        error = error.__cause__ or error.__context__
    return found
