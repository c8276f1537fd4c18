"""Chooses the store that a command reads, and refuses a forgotten --store."""

from contextlib import suppress

import click

import pyesdb
from pyesdb.cli.options.settings import current


def store_to_read(db: pyesdb.Database) -> pyesdb.Store:
    """Return the command's store. Refuse an unused default store beside other stores."""
    store = db.store(current().store)
    if current().store is None and store.id == "default":  # an address may name another store
        with suppress(pyesdb.StoreNotFound, pyesdb.AccessDenied):  # the command reports these
            stats = store.stats()
            is_used = stats.position or stats.subscriptions
            if not is_used and (others := db.list_stores().keys() - {store.id}):
                raise click.UsageError(
                    f"The store 'default' is unused. Choose a store, such as --store {min(others)} "
                    "or --store default. `pyesdb store list` shows all stores."
                )
    return store
