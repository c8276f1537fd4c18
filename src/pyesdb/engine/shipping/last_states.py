"""Finds the last states in a bucket that may have records of erasures that a restore lacks."""

from collections import defaultdict
from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from pyesdb.engine.shipping.history import History, Span
from pyesdb.engine.shipping.view import BucketView


class LastState(NamedTuple):
    """The last state in which a store had an id."""

    view: BucketView
    incarnation: int
    store_id: str
    ids: set[str]
    """All ids that the store has had, for its keys."""
    span: Span
    erased: int
    """The time of the store's last erasure, or `until`. The base shows it even after a gap."""
    until: int | None = None
    """When the store was recovered under another id. From then on, it is a copy."""


class LastStates:
    """The last states of the stores that have had an erasure, by each of their ids."""

    def __init__(self, views: Iterable[BucketView]) -> None:
        self._by_id = defaultdict[str, list[LastState]](list)
        for view in views:
            for incarnation, history in view.index.stores.items():
                if not history.spans or not history.descriptions:
                    continue
                span = history.spans[-1]
                if erased := max(history.redacted, span.bases[-1].erased or 0):
                    ids = {description.store_id for description in history.descriptions}
                    last_id = history.descriptions[-1].store_id
                    # Copy the span, because a restore to one moment shortens it.
                    state = LastState(view, incarnation, last_id, ids, replace(span), erased)
                    self._add(state, history)

    def _add(self, state: LastState, history: History) -> None:
        self._by_id[state.store_id].append(state)
        ends = {old.store_id: new.time for old, new in pairwise(history.descriptions)}
        ends.pop(state.store_id, None)
        for store_id, end in ends.items():
            # If the end is in a gap, only the state after the gap has all records.
            span = next((span for span in history.spans if span.until >= end), state.span)
            until = max(end, span.since)
            erased = min(state.erased, until)
            earlier = state._replace(
                store_id=store_id, span=replace(span), erased=erased, until=until
            )
            self._by_id[store_id].append(earlier)

    def find(self, ids: Iterable[str]) -> list[LastState]:
        """Return the states with any of these ids. The first has the records of the others."""
        states = [state for id_ in ids for state in self._by_id.get(id_, ())]
        return sorted(
            states, key=lambda state: (state.until is not None, -state.erased, -state.span.since)
        )
