"""`pyesdb tail`: prints the newest events of a store, and follows it until Ctrl-C."""

import sys
from contextlib import suppress
from datetime import datetime
from itertools import chain, islice

import click

import pyesdb
from pyesdb import select
from pyesdb.cli.default_store import store_to_read
from pyesdb.cli.options.completion import complete_stream_names
from pyesdb.cli.options.selection import build_selector, selection_options
from pyesdb.cli.options.settings import common_options, current, database
from pyesdb.cli.options.values import NUMBER, AsOf
from pyesdb.cli.output import show, text
from pyesdb.cli.output.documents import Event

LINES_DEFAULT = 10
"""The number of stored events that are printed first."""


@click.command(cls=show.JsonCommand, prints=Event)
@click.argument("name", metavar="[STREAM]", required=False, shell_complete=complete_stream_names)
@selection_options
@click.option(
    "-n",
    "--lines",
    type=NUMBER,
    metavar="N",
    default=None,
    help=f"Start with the last N stored events. [default: {LINES_DEFAULT}]",
)
@click.option("--after", type=AsOf(), metavar="WHEN", help="Start after a position or a past time.")
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="End after N events.")
@common_options
def tail(
    name: str | None, lines: int | None, after: int | datetime | None, limit: int | None
) -> None:
    """Print the newest events, then each new one.

    It follows the store, or a STREAM. It ends with Ctrl-C, after --limit events, or when the store
    is removed. --stream, --prefix, --type, --tag and --payload filter; an event must match all of
    them.
    """
    if lines is not None and after is not None:
        raise click.UsageError("Use --lines or --after, not both.")
    selector = build_selector()
    if name is not None:
        selector = select.stream(name) if selector is None else select.stream(name) & selector
    settings = current()
    with database(read_only=True) as db:
        store = store_to_read(db)
        stored, start = [], after
        if start is None:
            count = LINES_DEFAULT if lines is None else lines
            newest = store.read_all(select=selector, limit=count, backwards=True)
            start, stored = newest.head, newest.to_list()[::-1]
        if name is not None and not settings.json:
            _warn_if_no_stream(store, name)
        stop = None if limit is None else min(limit, sys.maxsize)  # the maximum for islice
        # Ctrl-C is the normal way to stop.
        with store.follow(selector, after=start) as follower, suppress(KeyboardInterrupt):
            show.print_events(islice(chain(stored, follower), stop))


def _warn_if_no_stream(store: pyesdb.Store, name: str) -> None:
    """Print a note if the stream does not exist, because its name may be mistyped."""
    try:
        store.stream_info(name)
    except pyesdb.StreamNotFound:
        click.echo(text.printable(f"stream {name!r} has no events yet; waiting for one"), err=True)
