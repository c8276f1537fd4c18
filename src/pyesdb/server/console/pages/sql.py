"""Read-only SQL on one store. Statements have no side effects, so short ones go in the URL."""

import re

import msgspec
from starlette.responses import RedirectResponse, Response

from pyesdb.model.calls import browsing as b
from pyesdb.model.errors import PyesdbError
from pyesdb.model.limits import SQL_ROWS_MAX
from pyesdb.model.sql import VIEWS, SqlResult, to_csv_lines, to_json_rows
from pyesdb.server.console import payloads
from pyesdb.server.console.forms import check_started_here, decode_form
from pyesdb.server.console.frame import store_view
from pyesdb.server.console.routes import View, page
from pyesdb.server.console.visit import Visit, attempt
from pyesdb.server.gateway.bodies import read_body

_CELLS_MAX = 5_000
"""The maximum number of cells on a page. A download has the whole result."""
_ADDRESS_MAX = 4_000
"""The maximum length of a URL with SQL. By default, nginx refuses a request line above 8 KiB."""
_POSITION = re.compile(r"(\w+_)?position|(min|max)\(position\)", re.IGNORECASE)
_IDENTIFIER = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


async def _build_examples(visit: Visit) -> dict[str, str]:
    """Return statements by title. Some examples are derived from the newest event."""
    examples = {
        "Events by type": "SELECT type, count(*) AS events, max(position) AS last_position\n"
        "FROM events\nGROUP BY type\nORDER BY events DESC",
        "The longest streams": "SELECT stream, version, state\nFROM streams\n"
        "ORDER BY version DESC\nLIMIT 20",
    }
    newest = await attempt(visit.ask(b.Previews(limit=1, hidden=False)))
    for event in () if isinstance(newest, PyesdbError) else newest.events:
        fields = payloads.fields(event.data, event.content_type, event.data_size)
        names = [name for name, _ in fields if _IDENTIFIER.fullmatch(name)][:4]
        columns = [f"data ->> '{name}' AS \"{name}\"" for name in names]
        source = "FROM events\nWHERE type = '{}'".format(event.type.replace("'", "''"))
        selected = ",\n  ".join(["position, stream", *columns])
        examples[f"The newest {event.type} events"] = (
            f"SELECT {selected}\n{source}\nORDER BY position DESC\nLIMIT 50"
        )
        if names:
            examples[f"{event.type} by {names[0]}"] = (
                f"SELECT {columns[0]}, count(*) AS events\n{source}\n"
                "GROUP BY 1\nORDER BY 2 DESC\nLIMIT 50"
            )
    return examples


async def _run_statement(visit: Visit, statement: str) -> SqlResult:
    """Run a statement. After a link from another site, the user must first press "Run"."""
    check_started_here(visit)
    return await visit.store.sql(statement, max_rows=SQL_ROWS_MAX)


async def _read_statement(visit: Visit) -> str:
    """Return the SQL from the POST body or the URL."""
    if visit.request.method != "POST":
        return visit.text("sql").strip()
    fields = await visit.handle.decode(await read_body(visit.request.scope), decode_form)
    return fields.get("sql", "").strip()


@page("/stores/{store}/sql", takes_post=True)
async def show_sql_page(visit: Visit) -> View | Response:
    """Show the form, and the result of the statement in the parameter `sql`."""
    statement = await _read_statement(visit)
    address = visit.url(visit.path, sql=statement[:_ADDRESS_MAX])
    is_short = len(address) <= _ADDRESS_MAX
    if is_short and visit.request.method == "POST":
        return RedirectResponse(address, 303)
    result = await attempt(_run_statement(visit, statement)) if statement else None
    columns = () if result is None or isinstance(result, PyesdbError) else result.columns
    return await store_view(
        visit,
        "sql.html",
        statement=statement,
        is_short=is_short,
        address_max=_ADDRESS_MAX,
        result=result,
        links=["position" if _POSITION.fullmatch(name) else name.lower() for name in columns],
        rows_max=_CELLS_MAX // max(1, len(columns)),
        views=VIEWS,
        examples=await _build_examples(visit),
    )


@page("/stores/{store}/sql/download", takes_post=True)
async def download_result(visit: Visit) -> Response:
    """Run a statement again, and send its result as a file."""
    suffix = visit.choice("format", "csv", "json")
    result = await _run_statement(visit, await _read_statement(visit))
    if suffix == "csv":
        content = "".join(f"{line}\r\n" for line in to_csv_lines(result.columns, result.rows))
    else:
        document = {"columns": result.columns, "rows": to_json_rows(result)}
        content = msgspec.json.encode(document | {"truncated": result.truncated})
    headers = {"content-disposition": f'attachment; filename="{visit.store_id}.{suffix}"'}
    return Response(content, 200, headers, "text/csv" if suffix == "csv" else "application/json")
