"""Finds the last states in a bucket that may have records of erasures that a restore lacks."""

from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from msgspec.structs import replace

from pyesdb.engine.shipping.history import Span
from pyesdb.engine.shipping.view import BucketView


class LastState(NamedTuple):
    """The end of a store's newest span."""

    view: BucketView
    incarnation: int
    ids: set[str]
    span: Span
    erased: int
    """The time of the store's last erasure. The base shows it even after a gap."""

    @property
    def store_id(self) -> str:
        """The store's last id."""
        return self.view.index.stores[self.incarnation].descriptions[-1].store_id


class LastStates:
    """The last states of the stores that have had an erasure, by each of their ids."""

    def __init__(self, views: Iterable[BucketView]) -> None:
        self._by_id = defaultdict[str, list[LastState]](list)
        for view in views:
            for incarnation, history in view.index.stores.items():
                if not history.spans:
                    continue
                span = history.spans[-1]
                if erased := max(history.redacted, span.bases[-1].erased or 0):
                    ids = {description.store_id for description in history.descriptions}
                    # Copy the span, because a restore to one moment shortens it.
                    state = LastState(view, incarnation, ids, replace(span), erased)
                    for store_id in ids:
                        self._by_id[store_id].append(state)

    def find(self, ids: Iterable[str]) -> list[LastState]:
        """Return the states with any of these ids. The first has the records of the others."""
        states = {id(state): state for id_ in ids for state in self._by_id.get(id_, ())}
        return sorted(states.values(), key=lambda state: (-state.erased, -state.span.since))
