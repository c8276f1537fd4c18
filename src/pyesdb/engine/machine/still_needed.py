"""Finds the hidden events that a scavenge must keep for persistent subscriptions.

A subscription needs every delivered event until the ack, even if the event is parked or deferred. A
subscription also needs every event that is past its cursor and matches its selector.
"""

from collections.abc import Callable
from typing import Any

from pyesdb.engine.machine.subscriptions import decode_clauses
from pyesdb.model.errors import InvalidEvent
from pyesdb.model.events import Record
from pyesdb.model.formats.encoding import decode_json
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.selectors import Selector

Ask = Callable[..., list[tuple[Any, ...]]]
"""Runs a named statement and returns all rows."""


class NeededEvents:
    """A point-in-time view of the events that a store's subscriptions still need."""

    def __init__(self, ask: Ask) -> None:
        self._query = ask
        cursor = ask("subscription_cursors")[0][0]
        unacked = ask("owed_positions")[0][0]
        self.first = min(
            POSITION_MAX if cursor is None else cursor + 1,
            POSITION_MAX if unacked is None else unacked,
        )
        """No subscription needs an event before this position."""
        self._subscriptions: list[tuple[int, str, Selector, int]] | None = None

    def subscriptions_needing(self, stream: str, position: int, record: Record) -> list[str]:
        """The names of the subscriptions that need an event."""
        if position < self.first:
            return []
        if self._subscriptions is None:
            self._subscriptions = [
                (id_, name, Selector(decode_clauses(clauses)), cursor)
                for id_, name, clauses, cursor in self._query("subscriptions")
            ]
        return [
            name
            for id_, name, selector, cursor in self._subscriptions
            if self._needs(id_, selector, cursor, stream, position, record)
        ]

    def _needs(
        self, id_: int, selector: Selector, cursor: int, stream: str, position: int, record: Record
    ) -> bool:
        if position <= cursor:
            return bool(self._query("owes", id_, position))

        def document() -> Any:
            try:
                return decode_json(record[4], "data")
            except InvalidEvent:
                return None

        # without a clause, the selection is unknown
        return not selector.clauses or selector.matches(stream, record[0], record[6], document)
