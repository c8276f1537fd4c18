"""The node behind a database, and what its catalog records of a store."""

from typing import Any


def life(db: Any, store_id: str = "a") -> list[str]:
    """The types of the events of a store's life."""
    return [event.type for event in db.audit(store_id=store_id)]


def core(db: Any) -> Any:
    """The node of a database of either face."""
    return getattr(db, "_target", db)._backend.node
