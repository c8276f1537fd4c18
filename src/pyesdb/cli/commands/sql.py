"""`pyesdb sql`: runs one read-only SQL statement on a store."""

import json
import sys
import warnings
from typing import Any

import click

import pyesdb
from pyesdb.cli.options.settings import common_options, current, database
from pyesdb.cli.options.values import to_utf8
from pyesdb.cli.output import show, text
from pyesdb.cli.output.documents import Document
from pyesdb.model.limits import SQL_TEXT_BYTES_MAX
from pyesdb.model.sql import VIEWS, to_csv_lines, to_json_rows
from pyesdb.model.views import view_of

_COLUMNS = "\n\n".join(f"{view}: {', '.join(columns)}" for view, columns in VIEWS.items())
_STDIN_BYTES = 2 * SQL_TEXT_BYTES_MAX + 4
"""Input longer than this exceeds the statement limit, even in UTF-16 with a byte order mark."""


@view_of(pyesdb.SqlResult)
class SqlRows(Document):
    """The result of a statement. Bytes are `{"base64": ...}`."""

    rows: list[list[Any]]


@click.command(epilog=_COLUMNS, cls=show.JsonCommand, prints=SqlRows)
@click.argument("statement")
@click.option(
    "--param",
    "pairs",
    multiple=True,
    metavar="NAME=VALUE",
    help="The value for :NAME: a number, null, or text (repeatable).",
)
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV that is safe for a spreadsheet.")
@common_options
def sql(statement: str, pairs: tuple[str, ...], as_csv: bool) -> None:
    """Run one SELECT on the views `events` and `streams`.

    If STATEMENT is -, it is read from stdin. Deleted events are not visible. The result has at
    most 1,000 rows. On a server, the token needs the right `manage`.
    """
    settings = current()
    if as_csv and settings.json:
        raise click.UsageError("Use --csv or --json, not both.")
    parameters = dict(map(_parse_parameter, pairs))
    if statement == "-":
        raw = sys.stdin.buffer.read(_STDIN_BYTES)
        statement = to_utf8(raw).decode(errors="surrogateescape")
    with database(read_only=True) as db:
        result = db.store(settings.store).sql(statement, parameters or ())
    if settings.json:
        show.line(SqlRows.of(result, rows=to_json_rows(result)))
        return
    if as_csv:
        _print_csv(result)
    else:
        headers = [text.printable(name) for name in result.columns]
        show.print_table(headers, ([_format_cell(value) for value in row] for row in result.rows))
    if result.truncated:
        warnings.warn(
            f"Only the first {text.plural(len(result.rows), 'row')} fit in a result: aggregate, "
            "or run it again with `ORDER BY position`, and then continue after the last position "
            "with `WHERE position > N`.",
            stacklevel=1,
        )


def _parse_parameter(pair: str) -> tuple[str, Any]:
    name, equals, value = pair.partition("=")
    if not equals or not name:
        raise click.UsageError(f"--param {pair!r} is not NAME=VALUE, like type=OrderPlaced")
    try:
        parsed = json.loads(value, parse_constant=str)
    except (ValueError, RecursionError):
        return name, value
    return name, value if isinstance(parsed, (list, dict)) else parsed


def _format_cell(value: object) -> object:
    return f"<{text.plural(len(value), 'byte')}>" if isinstance(value, bytes) else value


def _print_csv(result: pyesdb.SqlResult) -> None:
    """Print CSV. A file or a pipe gets the text unchanged, and a terminal gets it escaped."""
    for line in to_csv_lines(result.columns, result.rows):
        click.echo(text.printable(line) if sys.stdout.isatty() else line.encode())
