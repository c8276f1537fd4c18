"""The route that runs read-only SQL."""

from typing import Annotated

import msgspec
from msgspec import Meta

from pyesdb.api.sql import build_query, check_complete, default_timeout
from pyesdb.model import limits
from pyesdb.model.errors import DeadlineExceeded, InvalidSql, LimitExceeded
from pyesdb.model.sql import to_json_rows
from pyesdb.server.http.fields import Reading, Strict, doc
from pyesdb.server.http.problems import set_status
from pyesdb.server.http.request import Request
from pyesdb.server.http.routing import STORE, Routes

routes = Routes("SQL")
_Scalar = int | float | str | None


class SqlStatement(Strict):
    """One SELECT of SQLite on the views `events` and `streams`."""

    sql: Annotated[str, Meta(max_length=limits.SQL_TEXT_BYTES_MAX)]
    parameters: Annotated[
        list[_Scalar | bool] | dict[str, _Scalar | bool],
        doc("An array of values for `?`, or an object of values for `:name`."),
    ] = msgspec.field(default_factory=list[_Scalar | bool])
    max_rows: Annotated[
        Annotated[int, Meta(ge=1, le=limits.SQL_RAISED_ROWS_MAX)] | None,
        doc("The limit on rows. More than the default of 1,000 needs the right `admin`."),
    ] = None
    cpu_time: Annotated[
        Annotated[float, Meta(gt=0, le=limits.TIMEOUT_MAX_S)] | None,
        doc("The limit on CPU seconds. More than the default of 2 needs the right `admin`."),
    ] = None


class SqlBytes(msgspec.Struct):
    """A value that is not text."""

    base64: str


class SqlRows(msgspec.Struct):
    """The result of a statement."""

    columns: tuple[str, ...]
    rows: list[list[_Scalar | SqlBytes]]
    truncated: Annotated[bool, doc("True if rows are missing, which needs `max_rows`.")]
    head: Annotated[int, doc("The store's last position when the statement ran.")]


@routes.add(
    "POST",
    f"{STORE}/sql",
    right="manage",
    errors=[InvalidSql, LimitExceeded, (DeadlineExceeded, 422)],
    writes=False,
)
async def run_sql(request: Request, query: Reading, body: SqlStatement) -> SqlRows:
    """Run one read-only SQL statement.

    Deleted, truncated and expired events are not visible. A statement that exceeds its CPU time
    gets `deadline_exceeded` with status 422, because a retry would fail too. Without `max_rows`, a
    result of more than 1,000 rows or 4 MiB gets `limit_exceeded`.
    """
    statement = build_query(body.sql, body.parameters, body.max_rows, body.cpu_time)
    request.timeout = request.timeout or default_timeout(statement)
    try:
        result = await request.ask(statement)
    except DeadlineExceeded as error:
        if not error.retryable:
            set_status(error, 422)
        raise
    check_complete(request.store_id, result, body.max_rows)
    return SqlRows(result.columns, to_json_rows(result), result.truncated, result.head)
