"""Refuses a decider's selector if stored events lack a tag that their class has got since.

The oldest event of each type is compared once for a store, and a type is scanned only if that
event lacks a tag. So later events without their tags are found only by `check_types`.
"""

# pyright: reportPrivateUsage=false

from datetime import datetime
from weakref import WeakKeyDictionary

from pyesdb.api import requests
from pyesdb.api.decision_store import DecisionStore, for_each
from pyesdb.api.typed import Types
from pyesdb.model.calls.queries import ReadAll, accepts_lag
from pyesdb.model.errors import IncompleteState
from pyesdb.model.events import RecordedEvent
from pyesdb.model.selectors import Clause, Selector, select
from pyesdb.runtime.concurrency.blocking import result_of

_PAGE = 20
"""One read of this many events usually has the oldest event of several types."""


class _Scan:
    """The tags that the events of one type lack."""

    def __init__(self) -> None:
        self.first_positions: dict[str, int] = {}
        """For each tag: the first event that lacks it."""
        self.last_position = 0
        """The last event that lacks any tag."""


_Scans = dict[str, _Scan | None]
"""The types of a store whose oldest event lacks a tag. None until a selector needs the scan."""
_scans = WeakKeyDictionary[object, WeakKeyDictionary[Types, dict[tuple[str, int], _Scans]]]()
"""By open database, registered types, and the id and incarnation of the store."""


class TagCheck:
    """Checks the selectors of one store."""

    def __init__(self, store: DecisionStore, types: Types) -> None:
        self._store = store
        self._types = types

    async def check(self, selector: Selector, as_of: int | datetime | None) -> None:
        """Raise IncompleteState if the selector misses an event only because it lacks a tag."""
        clauses = [clause for clause in selector.clauses if clause.tags]
        if not clauses:
            return
        scans = await self._get_scans()
        for name in scans:
            for clause in clauses:
                if clause.types is None or name in clause.types:
                    scan = scans[name] = scans[name] or await self._scan(name)
                    await self._check_clause(selector, clause, name, scan, as_of)

    async def _get_scans(self) -> _Scans:
        by_types = _scans.get(self._store._database)
        if by_types is None:
            by_types = _scans[self._store._database] = WeakKeyDictionary()
        by_store = by_types.setdefault(self._types, {})
        backend = await result_of(self._store._store())
        key = backend.store_id, backend.incarnation
        if key not in by_store:
            by_store[key] = dict.fromkeys(await self._compare_oldest_events())
        return by_store[key]

    async def _compare_oldest_events(self) -> list[str]:
        """Return the types whose oldest event lacks a tag.

        This covers all types at once, so that no later command of the store needs a read.
        """
        remaining = set(self._types.tagged_names)
        differing: list[str] = []
        token = accepts_lag.set(False)  # no append checks this result
        try:
            while remaining:
                query = ReadAll(select=select.event_type(*remaining), limit=_PAGE, hidden=True)
                events: list[RecordedEvent] = []
                await for_each(self._store._read_selected(query), events.append)
                for event in events:
                    if event.type in remaining and self._types.find_missing_tags(event):
                        differing.append(event.type)
                    remaining.discard(event.type)
                if len(events) < _PAGE:
                    break
        finally:
            accepts_lag.reset(token)
        return differing

    async def _scan(self, name: str) -> _Scan:
        scan = _Scan()

        def add(event: RecordedEvent) -> None:
            for tag in self._types.find_missing_tags(event):
                scan.first_positions.setdefault(tag, event.position)
                scan.last_position = event.position

        query = ReadAll(select=select.event_type(name), hidden=True)
        await for_each(self._store._read_selected(query), add)
        return scan

    async def _check_clause(
        self,
        selector: Selector,
        clause: Clause,
        name: str,
        scan: _Scan,
        as_of: int | datetime | None,
    ) -> None:
        """Read the suspects again: they may be erased, or fail another part of the clause."""
        positions = [
            scan.first_positions[tag] for tag in clause.tags if tag in scan.first_positions
        ]
        if not positions:
            return

        def check_event(event: RecordedEvent) -> None:
            if selector.matches(event.stream, name, event.tags, dict):
                return
            tags = {*event.tags, *self._types.find_missing_tags(event)}
            if clause.matches_names(event.stream, name, tags):
                raise _missing_tag_error(event)

        stored_tags = tuple([tag for tag in clause.tags if tag not in scan.first_positions])
        suspects = Selector((Clause(clause.streams, (name,), stored_tags),))
        after = min(positions) - 1
        before = scan.last_position + 1
        query = requests.read_all(
            after, before, as_of, suspects, None, backwards=False, system=False, hidden=True
        )
        await for_each(self._store._read_selected(query), check_event)


def _missing_tag_error(event: RecordedEvent) -> IncompleteState:
    """The message omits the tag, which may have personal data."""
    return IncompleteState(
        f"Event {event.type!r} at position {event.position} lacks a selected tag that its class "
        "now has, so the state would miss it. Nothing was stored. Select those events by type, "
        "and compare their data in evolve.",
        stream="",
        first_version=0,
    )
