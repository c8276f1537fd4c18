"""Builds the query for a user's SQL, and runs one statement in many stores."""

from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import Any

from msgspec.structs import replace

from pyesdb.model import errors as e
from pyesdb.model import limits
from pyesdb.model.calls.queries import Sql, SqlWithLimits
from pyesdb.model.error_text import SEE_ERRORS, argument
from pyesdb.model.sql import OnError, SqlResult, check_limits, check_statement
from pyesdb.model.wording import plural


def build_query(sql: object, parameters: object, max_rows: object, cpu_time: object) -> Sql:
    """Check the arguments of a statement. Raises RequestError."""
    statement = check_statement(sql, parameters)
    if max_rows is None and cpu_time is None:
        return Sql(*statement)
    return SqlWithLimits(*statement, *check_limits(max_rows, cpu_time))


def default_timeout(query: Sql) -> float | None:
    """Return a timeout that leaves room for a raised CPU time, or None for the store's setting."""
    is_raised = isinstance(query, SqlWithLimits) and query.cpu_s > limits.SQL_CPU_MAX_S
    return limits.TIMEOUT_MAX_S if is_raised else None


def check_on_error(on_error: object) -> None:
    """Raise RequestError unless the value is None or a function."""
    if on_error is not None and not callable(on_error):
        raise e.RequestError(f"on_error must be a function, not {on_error!r:.60}.")


@contextmanager
def report_failure(store_id: str, on_error: OnError | None) -> Generator[None]:
    """Pass a store's error to `on_error`. Raise it if the next store would fail, too."""
    try:
        yield
    except e.PyesdbError as error:
        if getattr(error, "in_every_store", False):
            raise
        is_gone = isinstance(error, (e.DatabaseClosed, e.ConnectionLost))
        if on_error is None or is_gone:
            error.add_note(f"The statement has stopped at store {store_id}.")
            raise
        on_error(store_id, error)


def add_store_column(store_id: str, result: SqlResult) -> SqlResult:
    """Return a result whose first column is `store`."""
    rows = [(store_id, *row) for row in result.rows]
    return replace(result, columns=("store", *result.columns), rows=rows)


def check_complete(store_id: str, result: SqlResult, max_rows: int | None = None) -> SqlResult:
    """Return the result. Raise LimitExceeded if it lacks rows, unless `max_rows` was passed."""
    if result.truncated and max_rows is None:
        count = len(result.rows)
        raise e.LimitExceeded(
            f"The result of store {store_id} was cut short after {plural(count, 'row')}. Select "
            "fewer rows or columns, or raise "
            + argument("`max_rows`", "--max-rows")
            + f". {SEE_ERRORS}",
            limit=count,
            value=count + 1,
            setting="max_rows",
        )
    return result


def iter_rows(store_id: str, result: SqlResult) -> Iterator[dict[str, Any]]:
    """Yield a store's rows by column name. Afterwards, raise like `check_complete`."""
    result = add_store_column(store_id, result)
    for name in result.columns:
        if result.columns.count(name) > 1:
            message = f"A row would have two columns named {name!r:.80}. Rename one with AS."
            raise e.InvalidSql(message, in_every_store=True)
    for row in result.rows:
        yield dict(zip(result.columns, row, strict=True))
    check_complete(store_id, result)
