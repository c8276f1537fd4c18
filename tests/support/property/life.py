"""What a process sees of the life of stores. A second process imports these names."""

from collections.abc import Callable
from typing import Any

import pyesdb
from pyesdb import NewEvent

__all__ = ["NewEvent", "in_trash", "seen", "told"]


def told(call: Callable[[], Any]) -> str:
    """The answer of a call, or the code of its error."""
    try:
        return repr(call())
    except pyesdb.PyesdbError as error:
        return error.code


def seen(db: pyesdb.Database) -> dict[str, Any]:
    """The stores, as the catalog and get_store_config tell them."""
    return {
        id: (
            str(info.status),
            info.template,
            info.incarnation,
            info.config.max_events,
            info.config.origin("max_events"),
        )
        for id, info in db.list_stores().items()
        if id != "default"
    }


def in_trash(db: pyesdb.Database) -> list[tuple[str, int]]:
    return [(found.store_id, found.incarnation) for found in db.trash()]
