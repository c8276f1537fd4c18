"""Gives a worker the types of a public handle, and the handles for its consumers."""

# pyright: reportPrivateUsage=false

from copy import copy
from typing import TYPE_CHECKING, TypeVar

from pyesdb.model.context_metadata import ContextMetadata

if TYPE_CHECKING:
    from pyesdb.api.aio.database import AsyncDatabase
    from pyesdb.api.aio.store import AsyncStore
    from pyesdb.api.sync.database import Database
    from pyesdb.api.sync.store import Store
    from pyesdb.api.typed import Types
    from pyesdb.types.registry import EventTypes

S = TypeVar("S", bound="Store | AsyncStore")


def database_types(database: "Database | AsyncDatabase") -> "EventTypes | None":
    """Return the types with which a database was opened."""
    return database._types


def store_types(store: "Store | AsyncStore") -> "Types | None":
    """Return the types of a store handle."""
    return store._types


def handle_with(store: S, context: ContextMetadata | None) -> S:
    """Return a handle whose appends pass through `context`. It shares the store's binding."""
    handle = copy(store)
    handle._context = context
    return handle
