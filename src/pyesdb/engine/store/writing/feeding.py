"""The interface between a store's write path and the feeds of workers and followers."""

from typing import NamedTuple, Protocol

from pyesdb.engine.machine.claiming_new import NewestEvents, to_event_rows
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.feeds import EventRow, NewClaim
from pyesdb.model.calls.outcomes import Done, Outcome
from pyesdb.model.commands import AppendEvents, Command, Entry
from pyesdb.model.name_hashes import NewNames, hash_appends


class Feeds(Protocol):
    """The feeds of a node. The write path calls these methods, and only `store_acks` blocks."""

    is_active: bool
    """Whether any feed needs the node's entries."""

    def serves(self, store_id: str) -> bool:
        """Whether any feed of this node delivers a store's entries."""
        ...

    def wants_events(self, store_id: str) -> bool:
        """Whether a feed needs a store's new events for a projection."""
        ...

    def claims_for(self, store_id: str, commands: list[Command]) -> list[Command]:
        """Return the `ClaimNew` commands that join the entry of these commands."""
        ...

    def store_acks(self, store_id: str) -> None:
        """Commit the acks that wait for a store's next entry, because the store will close."""
        ...


class AppliedEntry(NamedTuple):
    """An entry that has moved a store's last position from `start` to `head`."""

    entry: Entry
    outcomes: list[Outcome]
    incarnation: int
    start: int
    head: int
    after: int
    events: list[EventRow]
    """All events past `after`, except system events. `after` is `head` if they were not read."""


def describe_entry(
    tx: Tx, entry: Entry, outcomes: list[Outcome], *, needs_events: bool
) -> AppliedEntry:
    """Describe an entry before its COMMIT. Events that a claim has read are not read again."""
    start, head = tx.start_position, tx.state.position
    after, events = head, list[EventRow]()
    for outcome in outcomes:
        claim = outcome.value if isinstance(outcome, Done) else None
        if isinstance(claim, NewClaim) and claim.after < after:
            after, events = claim.after, claim.events
    if needs_events and start < after and (rows := NewestEvents(tx).read(start)) is not None:
        after, events = start, to_event_rows(rows)
    return AppliedEntry(entry, outcomes, tx.meta["incarnation"], start, head, after, events)


def list_new_names(tx: Tx, entry: Entry) -> NewNames:
    """Return the names that the last applied entry uses, including in refused appends."""
    commands = [command for command in entry.commands if isinstance(command, AppendEvents)]
    parts = [part for command in commands for part in command.appends]
    head, streams = tx.state.position, (tx.stream(part.stream) for part in reversed(parts))
    last_ids = (stream.last_id for stream in streams if stream and stream.last_position == head)
    return NewNames(tx.start_position, head, tuple(hash_appends(parts)), next(last_ids, b""))
