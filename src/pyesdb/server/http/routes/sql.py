"""The route that runs read-only SQL."""

from typing import Annotated

import msgspec
from msgspec import Meta

from pyesdb.model import limits
from pyesdb.model.calls import queries as q
from pyesdb.model.errors import DeadlineExceeded, InvalidSql
from pyesdb.model.sql import check_statement, to_json_rows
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


class SqlBytes(msgspec.Struct):
    """A value that is not text."""

    base64: str


class SqlRows(msgspec.Struct):
    """The result of a statement."""

    columns: tuple[str, ...]
    rows: list[list[_Scalar | SqlBytes]]
    truncated: Annotated[bool, doc("True if the statement had more rows than fit in an answer.")]
    head: Annotated[int, doc("The store's last position when the statement ran.")]


@routes.add(
    "POST",
    f"{STORE}/sql",
    right="manage",
    errors=[InvalidSql, (DeadlineExceeded, 422)],
    writes=False,
)
async def run_sql(request: Request, query: Reading, body: SqlStatement) -> SqlRows:
    """Run one read-only SQL statement.

    Deleted, truncated and expired events are not visible. A statement that exceeds its CPU time
    gets `deadline_exceeded` with status 422, because a retry would fail too.
    """
    try:
        result = await request.ask(q.Sql(*check_statement(body.sql, body.parameters)))
    except DeadlineExceeded as error:
        if not error.retryable:
            set_status(error, 422)
        raise
    return SqlRows(result.columns, to_json_rows(result), result.truncated, result.head)
