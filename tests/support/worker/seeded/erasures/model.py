"""What each store must contain. This module knows nothing of PyESDB.

Each event has a unique value, and an erasure names values. So a store always has the events of its
own history, without the values that its tenant has ever erased.
"""

from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

INVOICES = "invoices"
"""The stream that all people share. `erase_person` only redacts its events."""


class Event(NamedTuple):
    stream: str
    person: str
    value: str


History = tuple[Event, ...]
"""The events of a store as they were appended."""


class Moment(NamedTuple):
    """A state that can be restored: from a backup file, or from a time in the bucket."""

    source: Path | datetime
    history: History


@dataclass
class Tenant:
    id: str
    history: History = ()
    appended: list[Event] = field(default_factory=list)
    """Also the events that a set-back has undone."""
    dropped: set[str] = field(default_factory=set)
    blanked: set[str] = field(default_factory=set)
    unscavenged: set[str] = field(default_factory=set)
    """The erased values that may stay in hidden events and in files until the next rewrite."""
    tombstones: set[str] = field(default_factory=set)
    moments: list[Moment] = field(default_factory=list)
    trash: list[History] = field(default_factory=list)
    copies: dict[str, Tenant] = field(default_factory=dict)

    @property
    def events(self) -> list[Event]:
        """The visible events of the live store."""
        return [
            event._replace(value="") if event.value in self.blanked else event
            for event in self.history
            if event.value not in self.dropped
        ]

    @property
    def gone(self) -> set[str]:
        """The values that no file of the live store may have."""
        return (self.dropped | self.blanked) - self.unscavenged

    def append(self, event: Event) -> None:
        self.history += (event,)
        self.appended.append(event)

    def erase_person(self, person: str) -> None:
        for event in self.appended:
            if event.person == person and event.stream == INVOICES:
                self.blanked.add(event.value)
                self.unscavenged.discard(event.value)
            elif event.stream == f"customer-{person}":
                self.dropped.add(event.value)

    def redact(self, value: str) -> None:
        self.blanked.add(value)
        self.unscavenged.add(value)

    def tombstone(self, stream: str) -> None:
        values = {event.value for event in self.appended if event.stream == stream}
        self.unscavenged |= values - self.gone
        self.dropped |= values
        self.tombstones.add(stream)

    def set_back(self, history: History) -> None:
        self.trash.append(self.history)
        self.history = history

    def add_copy(self, copy_id: str, history: History) -> None:
        """A copy has the erasures so far, but not the later ones."""
        self.copies[copy_id] = Tenant(
            copy_id,
            history,
            dropped=set(self.dropped),
            blanked=set(self.blanked),
            unscavenged=set(self.unscavenged),
        )
