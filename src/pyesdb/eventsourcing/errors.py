"""Converts pyesdb errors to `eventsourcing` errors, so that retries and error handlers work.

The original error, with its typed fields, is the `__cause__` of the raised error. Invariant: every
conflict is an IntegrityError, and every IntegrityError is a conflict, because `eventsourcing` users
reload and retry after that error.
"""

from collections.abc import Callable
from functools import wraps

from eventsourcing import persistence

import pyesdb

TABLE: tuple[
    tuple[tuple[type[pyesdb.PyesdbError], ...], type[persistence.PersistenceError]], ...
] = (
    (
        (pyesdb.ConflictError, pyesdb.StreamDeleted, pyesdb.StreamTombstoned),
        persistence.IntegrityError,
    ),
    (
        (
            pyesdb.InvalidEvent,
            pyesdb.InvalidStreamName,
            pyesdb.InvalidSelector,
            pyesdb.LimitExceeded,
        ),
        persistence.DataError,
    ),
    ((pyesdb.RequestError, pyesdb.NotFound), persistence.ProgrammingError),
    ((pyesdb.DatabaseClosed, pyesdb.Forked), persistence.InterfaceError),
    ((pyesdb.NewerFormat, pyesdb.UnsafeFileSystem), persistence.NotSupportedError),
    ((pyesdb.Corrupt, pyesdb.Internal), persistence.InternalError),
    ((pyesdb.PyesdbError,), persistence.OperationalError),
)
"""The first matching row applies. The last row matches all other errors."""


def to_library_error(error: pyesdb.PyesdbError) -> persistence.PersistenceError:
    """Convert a pyesdb error into an `eventsourcing` error."""
    kind = next(kind for kinds, kind in TABLE if isinstance(error, kinds))
    return kind(str(error))


def translate_errors[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function so that it raises `eventsourcing` errors."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return function(*args, **kwargs)
        except pyesdb.PyesdbError as error:
            raise to_library_error(error) from error

    return call
