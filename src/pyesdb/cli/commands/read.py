"""`pyesdb read` and `pyesdb streams`: print the contents of a store."""

from datetime import datetime
from typing import Any

import click

from pyesdb.cli.default_store import store_to_read
from pyesdb.cli.failures import warn_of_near_misses
from pyesdb.cli.options.completion import complete_stream_names
from pyesdb.cli.options.selection import (
    build_selector,
    read_filter_options,
    selection_options,
)
from pyesdb.cli.options.settings import common_options, database
from pyesdb.cli.options.values import NUMBER, AsOf
from pyesdb.cli.output import show
from pyesdb.cli.output.documents import Document, Event
from pyesdb.model.checks import check_not_date, is_like_date

Options = dict[str, Any]


def _check_options(
    stream: str | None, everything: bool, for_stream: Options, for_all: Options
) -> None:
    """Refuse options that do not apply to this kind of read, before the database is opened."""
    if everything == (stream is not None):
        raise click.UsageError("Specify a STREAM, or --all for the whole store.")
    inapplicable = for_stream if everything else for_all
    if used := [name for name, value in inapplicable.items() if value not in (None, ())]:
        raise click.UsageError(f"{used[0]} is for {'one stream' if everything else '--all'} only.")


@click.command(cls=show.JsonCommand, prints=Event)
@click.argument("name", metavar="[STREAM]", required=False, shell_complete=complete_stream_names)
@click.option("--all", "everything", is_flag=True, help="All events of the store, by position.")
@selection_options
@click.option(
    "--after",
    type=AsOf(),
    metavar="WHEN",
    help="Only events after a time. With --all: or a position.",
)
@click.option("--before", type=NUMBER, metavar="N", help="With --all: only positions below N.")
@click.option(
    "--from", "first", type=NUMBER, metavar="N", help="With STREAM: start at this version."
)
@click.option("--to", "last", type=NUMBER, metavar="N", help="With STREAM: end at this version.")
@click.option("--limit", type=NUMBER, metavar="N", help="At most N events.")
@click.option("--backwards", is_flag=True, help="The newest first.")
@click.option(
    "--as-of", type=AsOf(), metavar="WHEN", help="Read the store as it was at a position or a time."
)
@click.option(
    "--hidden/--no-hidden",
    default=None,
    help="With --all: include deleted, truncated and expired events. [default: no]",
)
@common_options
def read(
    name: str | None,
    everything: bool,
    after: int | datetime | None,
    before: int | None,
    first: int | None,
    last: int | None,
    limit: int | None,
    backwards: bool,
    as_of: int | datetime | None,
    hidden: bool | None,
) -> None:
    """Print the events of a STREAM, or of the store (--all).

    --stream, --prefix, --type, --tag and --payload filter --all; an event must match all of them.
    """
    selector = build_selector()
    stream_options: Options = {"--from": first, "--to": last}
    after_time, position = (after, None) if isinstance(after, datetime) else (None, after)
    all_options: Options = {
        **read_filter_options(),
        "--after with a position": position,
        "--before": before,
    }
    all_options["--hidden" if hidden else "--no-hidden"] = hidden
    _check_options(name, everything, stream_options, all_options)
    common: Options = {"limit": limit, "backwards": backwards, "as_of": as_of}
    with database(read_only=True) as db:
        store = store_to_read(db)
        if is_like_date(as_of):
            check_not_date(as_of, store.stats().position)
        if name is None:
            events = store.read_all(
                after=after or 0, before=before, select=selector, hidden=bool(hidden), **common
            )
        else:
            events = store.read(
                name, from_version=first, to_version=last, after=after_time, **common
            )
        show.print_events(events)
        if limit is None:  # with a limit, this search could take much longer than the read
            bounds: Options = {"after": after or 0, "before": before, "as_of": as_of}
            warn_of_near_misses(store, selector, hidden=bool(hidden), **bounds)


class StreamName(Document):
    """A stream."""

    stream: str


@click.command(cls=show.JsonCommand, prints=StreamName)
@click.option("--prefix", help="Only names that start with this.")
@click.option("--after", help="Only names that sort after this one.")
@click.option("--limit", type=NUMBER, metavar="N", help="At most N names.")
@click.option("--system", is_flag=True, help="Include streams whose name starts with $.")
@common_options
def streams(prefix: str | None, after: str | None, limit: int | None, system: bool) -> None:
    """Print the names of the streams of a store."""
    with database(read_only=True) as db:
        store = store_to_read(db)
        for name in store.streams(prefix=prefix, after=after, limit=limit, system=system):
            show.print_result(name, StreamName(stream=name))
