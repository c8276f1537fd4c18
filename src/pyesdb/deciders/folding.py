"""Folds a snapshot and the events after it into a decider's state."""

import logging
from typing import Generic, TypeVar

from pyesdb.deciders.decider import Decider
from pyesdb.deciders.snapshots import Keeping
from pyesdb.model.errors import (
    RequestError,
)
from pyesdb.model.events import RecordedEvent, seen
from pyesdb.model.results import Snapshot
from pyesdb.model.states import StreamVersion

S = TypeVar("S")
logger = logging.getLogger("pyesdb")


class Fold(Generic[S]):
    """A state, and the events folded into it."""

    def __init__(self, decider: Decider[S], keeping: Keeping[S] | None) -> None:
        self._decider = decider
        self._keeping = keeping
        self.state = decider.initial()
        self.base = -1
        """The version of the snapshot that it started from."""
        self.source = "" if keeping is None else keeping.source
        """The source of that snapshot."""
        self.types: set[str] | None = set()
        """The types of all folded events; None: the snapshot does not have them."""
        self.fresh = 0
        """How many of the events this call has stored."""
        self._count = self._position = 0
        """For a selector: the number of loaded events, and the position of the last one."""
        self._first: int | None = None
        self._next: int | None = None
        self._torn = False

    def start(self, snapshot: Snapshot | None) -> bool:
        """Start from a snapshot. Returns False if it cannot be used; then start without it."""
        keeping = self._keeping
        if snapshot is None or keeping is None:
            return True
        if not keeping.fits(snapshot):  # it has just replaced one that did
            return False
        try:
            self.state = keeping.state(snapshot)
        except RequestError as error:
            logger.warning("snapshot of %r is ignored: %s", snapshot.stream, error)
            return False
        self.base = snapshot.version
        self.source = snapshot.source
        types = snapshot.metadata.get("types")
        self.types = set(types) if isinstance(types, list) else None  # pyright: ignore[reportUnknownArgumentType]
        return True

    def instead(self, snapshots: list[Snapshot], first: int) -> str | None:
        """Find a snapshot of another source for a stream without its own, whose events begin at
        version `first`. It must cover the missing events, and be the same if computed today.
        """
        keeping = self._keeping
        covering = [s for s in snapshots if s.version + 1 >= first]
        if keeping is None or not covering:
            return None
        covering.sort(key=lambda snapshot: snapshot.version, reverse=True)
        found = next((s for s in covering if keeping.fits(s)), None)
        if found is not None:
            if found.source in keeping.former:
                logger.warning(
                    "the state of %r starts from a snapshot of pyesdb 0.1.0 at version %d, because "
                    "the events before version %d are gone: this snapshot does not record its "
                    "event types and its initial state",
                    found.stream,
                    found.version,
                    first,
                )
            return found.source
        if other := next((s for s in covering if keeping.is_namesake(s)), None):
            logger.warning(
                "the state of %r is computed from its events from version %d on: those before are "
                "gone, and the snapshot %r at version %d was computed with another evolve, "
                "initial state or other event types than the current ones (Decider(version=...) "
                "keeps snapshots in use while code changes)",
                other.stream,
                first,
                other.source,
                other.version,
            )
        return None

    def add(self, event: RecordedEvent) -> None:
        """Fold another event."""
        if self.types is not None:
            self.types.add(event.type)
        self.state = self._decider.evolve(self.state, seen(event))

    def add_selected(self, event: RecordedEvent) -> None:
        """Fold the next event of a selector. Its state has no snapshots, so it needs no `types`."""
        self.state = self._decider.evolve(self.state, seen(event))
        self._count += 1
        self._position = event.position

    @property
    def extent(self) -> tuple[int | None, ...]:
        """Identifies what was folded. A version would not, because a deletion keeps it."""
        return self.base, self._first, self._next, self._count, self._position

    def add_next(self, event: RecordedEvent) -> None:
        """Fold the next event of a stream."""
        if self._next is None:
            self._first = event.version
        elif self._next != event.version:
            self._torn = True
        self._next = event.version + 1
        if not self._torn:
            self.add(event)

    def torn(self, at: StreamVersion) -> bool:
        """Whether a scavenge removed events of the stream during the load."""
        return self._torn or (self._next is not None and self._next - 1 != at)

    @property
    def old(self) -> bool:
        """Whether the state contains events from before this call."""
        return self.base >= 0 or self._next is not None

    def add_stored(self, event: RecordedEvent) -> None:
        """Fold an event that this call has stored."""
        self.add(event)
        self.fresh += 1
