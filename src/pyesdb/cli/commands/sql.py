"""`pyesdb sql`: runs one read-only SQL statement on a store, or on many stores."""

import json
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Any

import click
from msgspec import UNSET, UnsetType

import pyesdb
from pyesdb.api.sql import add_store_column, build_query, check_complete, report_failure
from pyesdb.cli import exits
from pyesdb.cli.commands.store.selection import find_stores
from pyesdb.cli.default_store import store_to_read
from pyesdb.cli.failures import FailureReporter, warn
from pyesdb.cli.options.settings import common_options, current, database
from pyesdb.cli.options.values import DURATION, to_utf8
from pyesdb.cli.output import show, text
from pyesdb.cli.output.documents import Document
from pyesdb.model.limits import SQL_RAISED_ROWS_MAX, SQL_ROWS_MAX, SQL_TEXT_BYTES_MAX
from pyesdb.model.sql import VIEWS, to_csv_lines, to_json_rows
from pyesdb.model.views import view_of

_COLUMNS = "\n\n".join(f"{view}: {', '.join(columns)}" for view, columns in VIEWS.items())
_STDIN_BYTES = 2 * SQL_TEXT_BYTES_MAX + 4
"""Input longer than this exceeds the statement limit, even in UTF-16 with a byte order mark."""


@view_of(pyesdb.SqlResult)
class SqlRows(Document):
    """The result of a statement. Bytes are `{"base64": ...}`.

    With --prefix or --tag, each store has one document, which has `store`.
    """

    rows: list[list[Any]]
    store: str | UnsetType = UNSET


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
@click.option("--prefix", help="Instead of --store: every store whose id starts with this.")
@click.option(
    "--tag",
    "tags",
    multiple=True,
    help="Instead of --store: every store with this tag (repeatable: all).",
)
@click.option(
    "--max-rows",
    type=click.IntRange(1, SQL_RAISED_ROWS_MAX),
    help="The limit on each store's rows. Default: 1000 for a table on a terminal, else all.",
)
@click.option("--cpu-time", type=DURATION, help="The limit on each store's CPU time. Default: 2s.")
@common_options
def sql(
    statement: str,
    *,
    pairs: tuple[str, ...],
    as_csv: bool,
    prefix: str | None,
    tags: tuple[str, ...],
    max_rows: int | None,
    cpu_time: float | None,
) -> int:
    """Run one SELECT on the views `events` and `streams`.

    If STATEMENT is -, it is read from stdin. Deleted events are not visible. On a server, the token
    needs the right `manage`, or `admin` for more than 1,000 rows or 2 s.

    With --prefix or --tag, it runs in each store, and the first column is the store. The exit code
    is then 1 if a store has failed or was cut short. Otherwise, only a table may lack rows without
    an error: on a terminal, or with --max-rows.
    """
    settings = current()
    if as_csv and settings.json:
        raise click.UsageError("Use --csv or --json, not both.")
    if prefix == "" or "" in tags:  # an unset variable must not match every store
        raise click.UsageError("--prefix or --tag is empty. Specify a value, or omit it.")
    if (prefix or tags) and settings.store is not None:
        raise click.UsageError("Specify either --store, or --prefix and --tag (one or both).")
    if statement == "-":
        raw = sys.stdin.buffer.read(_STDIN_BYTES)
        statement = to_utf8(raw).decode(errors="surrogateescape")
    parameters = dict(map(_parse_parameter, pairs))
    if len(parameters) < len(set(pairs)):
        raise click.UsageError("A name is given twice in --param. Specify one value for each name.")
    query = build_query(statement, parameters or (), max_rows, cpu_time)
    is_table = not (as_csv or settings.json)
    may_lack_rows = is_table and (max_rows is not None or sys.stdout.isatty())
    with closing(_Printer(as_csv=as_csv)) as printer, database(read_only=True) as db:

        def run(store: pyesdb.Store) -> pyesdb.SqlResult:
            ask = partial(store.sql, query.sql, query.parameters, cpu_time=cpu_time)
            result = ask(max_rows=max_rows or SQL_ROWS_MAX)
            if result.truncated and max_rows is None and not may_lack_rows:
                with suppress(pyesdb.AccessDenied):  # only an administrator may raise the limit
                    result = ask(max_rows=SQL_RAISED_ROWS_MAX)
            return result

        if prefix or tags:
            store_ids = find_stores(db, prefix, tags)
            return _run_in_each(store_ids, lambda store_id: run(db.store(store_id)), printer)
        store = store_to_read(db)
        result = run(store)
        printer.add(result if may_lack_rows else check_complete(store.id, result))
    if result.truncated:
        warn(f"The table ends after {text.plural(len(result.rows), 'row')}. The result has more.")
    return exits.OK


def _run_in_each(
    store_ids: list[str], run: Callable[[str], pyesdb.SqlResult], printer: _Printer
) -> int:
    failures = FailureReporter()
    for store_id in store_ids:
        with report_failure(store_id, lambda failed_id, error: failures.add(error, failed_id)):
            result = run(store_id)
            printer.add(add_store_column(store_id, result), store_id)
            check_complete(store_id, result)
    return exits.FAILED if failures.code else exits.OK


def _parse_parameter(pair: str) -> tuple[str, Any]:
    name, equals, value = pair.partition("=")
    if not equals or not name:
        raise click.UsageError(f"--param {pair!r} is not NAME=VALUE, like type=OrderPlaced")
    try:
        parsed = json.loads(value, parse_constant=str)
    except ValueError, RecursionError:
        return name, value
    return name, value if isinstance(parsed, (list, dict)) else parsed


def _format_cell(value: object) -> object:
    return f"<{text.plural(len(value), 'byte')}>" if isinstance(value, bytes) else value


class _Printer:
    """Prints the results of one statement as they arrive. Close it after use."""

    def __init__(self, *, as_csv: bool) -> None:
        self._as_csv = as_csv
        self._has_header = False
        self._columns: tuple[str, ...] = ()
        self._rows: list[list[object]] = []
        """The rows of the next table, which needs them all to align its columns."""

    def add(self, result: pyesdb.SqlResult, store_id: str | UnsetType = UNSET) -> None:
        if current().json:
            show.line(SqlRows.of(result, rows=to_json_rows(result), store=store_id))
        elif self._as_csv:
            lines = to_csv_lines(result.columns, result.rows)
            for line in lines[1:] if self._has_header else lines:
                # A file or a pipe gets the text unchanged, and a terminal gets it escaped.
                click.echo(text.printable(line) if sys.stdout.isatty() else line.encode())
            self._has_header = True
        else:
            self._columns = result.columns
            self._rows += [[_format_cell(value) for value in row] for row in result.rows]
            if len(self._rows) >= SQL_ROWS_MAX:
                self._print_table()

    def _print_table(self) -> None:
        rows, self._rows, self._has_header = self._rows, [], True
        show.print_table([text.printable(name) for name in self._columns], rows)

    def close(self) -> None:
        if self._rows or (self._columns and not self._has_header):
            self._print_table()
