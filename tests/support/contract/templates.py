"""Reads all settings of a store."""

from typing import Any

import pyesdb
from tests.support.contract.tools import one


def full(store: Any) -> bool:
    """Whether the store takes no event more."""
    try:
        store.append("s", one())
    except pyesdb.LimitExceeded:
        return True
    return False
