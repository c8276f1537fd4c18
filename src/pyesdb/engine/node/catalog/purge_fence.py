"""Lets a purge end the restores and copies that are running, on any node or process.

Such a request reads its source long before it records the new store. So that StoreCreated is
appended under the condition that no store of the tenant was purged since the request began.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Protocol

from pyesdb.engine.node.catalog.actor import bind_variable
from pyesdb.model.commands import Condition
from pyesdb.model.errors import ConflictError
from pyesdb.model.selectors import Clause


class Catalog(Protocol):
    """What the fence needs of `catalog.Catalog`, which imports this module."""

    def count(self) -> tuple[int, int]:
        """The number of stores, and the catalog's position."""
        ...

    def id_of(self, incarnation: int) -> str:
        """The newest id of an incarnation."""
        ...

    def last_purge(self, store_id: str) -> int:
        """The position of the id's last purge, or 0."""
        ...


_PURGES = Clause(types=("StoreRemoved", "StoreErased"))
_start: ContextVar[tuple[Catalog, int] | None] = ContextVar("pyesdb_purge_fence", default=None)


def watch_purges(catalog: Catalog) -> AbstractContextManager[None]:
    """Wrap a request that may create a store from a draft."""
    _, position = catalog.count()
    return bind_variable(_start, (catalog, position))


def check(store_ids: set[str], source: object, condition: Condition | None) -> Condition | None:
    """Raise ConflictError if an id was purged during the request. Else extend `condition`.

    `source` is the incarnation that a selective copy has read, if the draft is such a copy.
    The result fails the append if a purge comes first. The caller then checks again.
    """
    start = _start.get()
    if start is None:
        return condition
    catalog, began = start
    _, position = catalog.count()
    if isinstance(source, int):
        store_ids = store_ids | {catalog.id_of(source)}
    if any(catalog.last_purge(store_id) > began for store_id in store_ids):
        raise ConflictError(
            "The store or its source was purged meanwhile, so nothing was restored or copied."
        )
    if condition is None:
        return Condition((_PURGES,), position)
    return Condition((*condition.clauses, _PURGES), min(condition.after, position))
