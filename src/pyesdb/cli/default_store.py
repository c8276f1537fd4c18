"""Chooses the store that a command reads, and notices a forgotten --store."""

from contextlib import suppress

import pyesdb
from pyesdb.cli.failures import warn
from pyesdb.cli.options.settings import current


def store_to_read(db: pyesdb.Database) -> pyesdb.Store:
    """Return the command's store. Warn if that is an empty default store beside other stores."""
    store = db.store(current().store)
    if current().store is None and store.id == "default":  # an address may name another store
        with suppress(pyesdb.StoreNotFound, pyesdb.AccessDenied):  # the command reports these
            others = () if store.stats().position else db.list_stores().keys() - {store.id}
            if others:
                warn(
                    "This command uses the store 'default', which is empty. Choose another one, "
                    f"such as --store {min(others)}. `pyesdb store list` shows all stores."
                )
    return store
