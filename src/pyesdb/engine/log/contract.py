"""The interface through which a store uses a replicated log.

A store outside a cluster does not need this interface, because its file is its log.
"""

from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import NamedTuple, Protocol

import msgspec

from pyesdb.model.commands import Command, Entry
from pyesdb.model.errors import PyesdbError

Deliver = Callable[[Sequence[Entry]], None]


class NotYetError(Exception):
    """Raised by a `Deliver` function to get the same entries again after a delay.

    The function must not sleep, because the stores of a node share a few threads.
    """

    def __init__(self, delay_s: float) -> None:
        super().__init__(delay_s)
        self.delay_s = delay_s


class Batch(msgspec.Struct, frozen=True, eq=False):
    """Commands proposed as one log entry. A resent batch may appear in the log more than once."""

    commands: list[Command]
    expires: int
    """The log time (us) at which the state machine starts refusing these commands."""
    on_current: Callable[[int], None] | None = None
    """Set if the batch contains only barriers. Instead of making an entry, the log may call this
    with the number of the last delivered entry, if no later entry existed when the batch was
    proposed.
    """
    on_sealed: Callable[[], None] | None = None
    """The log may call this instead of making an entry if the store is sealed, and no entry will
    ever contain the batch."""


class State(StrEnum):
    """Whether a log accepts batches."""

    OPEN = "open"
    NO_LEADER = "no leader"
    UNCONFIRMED = "unconfirmed"
    """The log has a leader, but may lack entries that another node has applied."""
    FULL = "full"
    GONE = "gone"
    BEHIND = "behind"
    """The log no longer has the entry that this node needs next."""
    SHORT = "short"
    """The log has lost entries that this node applied. No node has applied conflicting ones."""
    DIVERGED = "diverged"
    """The log's entries differ from those that this node has applied under the same numbers."""


class LogStatus(NamedTuple):
    """The state of a log, as far as this node knows."""

    state: State
    since: float = 0.0
    """When this state began (monotonic seconds)."""
    error: PyesdbError | None = None
    """The error that prevents further deliveries on this node."""


class Log(Protocol):
    """Orders the commands of one store, for all nodes that have a replica."""

    def start(self, applied: int, clock: int, deliver: Deliver) -> None:
        """Deliver the entries after number `applied`: in order, without gaps, at least once.

        `clock` is the state machine's time (us) after entry `applied`. No earlier entry is newer.

        Entries are never delivered by two threads at once. `deliver` may take long, or raise
        `NotYetError`. `deliver` gets an empty sequence, on any thread, when the status has changed,
        or a batch has expired before it was settled. `start` may be called again, even from within
        `deliver`, to resume after another entry.
        """
        ...

    def propose(self, batch: Batch) -> None:
        """Send a batch, and return at once. It is sent again until it is settled or has expired."""
        ...

    def settle(self, batch: Batch) -> None:
        """Stop resending a batch. A message that is in flight may still become an entry."""
        ...

    def remind(self, delay_s: float) -> None:
        """Call `deliver` after a delay, even without an entry. Replaces an earlier reminder."""
        ...

    @property
    def status(self) -> LogStatus:
        """Whether the log accepts batches now."""
        ...

    def close(self) -> None:
        """Stop deliveries, and wait for a running delivery unless called from that delivery."""
        ...
