"""`pyesdb store stats`: the size of stores."""

from collections.abc import Sequence

import click

import pyesdb
from pyesdb.cli.failures import FailureReporter
from pyesdb.cli.options.completion import store_ids
from pyesdb.cli.options.settings import database, database_options
from pyesdb.cli.output import show
from pyesdb.cli.output.documents import Stats


@click.command(cls=show.JsonCommand, prints=Stats)
@click.argument("store_ids", nargs=-1, metavar="[STORE_ID]...", shell_complete=store_ids)
@database_options
def stats(store_ids: Sequence[str]) -> int:
    """Print the size of stores.

    It counts events, streams, bytes, snapshots and subscriptions. Without STORE_ID, it lists all
    stores. Bytes are the size of the encoded events, which max_bytes limits.
    """
    failures, rows = FailureReporter(), list[Stats]()
    with database(read_only=True) as db:
        for store_id in store_ids or db.list_stores():
            try:
                rows.append(Stats.of(db.store_stats(store_id), store=store_id))
            except pyesdb.PyesdbError as error:
                failures.add(error)
    show.print_documents(rows, *Stats.__struct_fields__)
    return failures.code
