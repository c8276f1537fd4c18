"""Inspects the feeds in the process that owns a store."""

from math import inf
from typing import Any

from pyesdb.embedded.database import node_of
from tests.support.server.siblings import run_in_owner


def is_claiming(database: Any, store_id: str) -> bool:
    """True if the node claims a store's new events for a worker."""
    return run_in_owner(database, store_id, _is_claiming)


def is_drained(database: Any, store_id: str) -> bool:
    """True if the workers have pulled everything from the store's owner."""
    return run_in_owner(database, store_id, _is_drained)


def _is_claiming(database: Any, store_id: str) -> bool:
    hub = node_of(database).feeds
    with hub.mutex:
        return any(feed.serves(store_id) and feed.build_claims(store_id) for feed in hub.feeds)


def _is_drained(database: Any, _: str) -> bool:
    hub = node_of(database).feeds
    with hub.mutex:
        return all(feed.notified_at == inf for feed in hub.feeds)
