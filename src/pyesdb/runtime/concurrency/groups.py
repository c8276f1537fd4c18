"""Lets one consumer poll for all consumers in this process that share a source of work.

One waiting consumer of a group has the *turn*: it polls, and waits for new events. It passes the
turn on when it has found work, or must wait for something else. A new event therefore does not wake
all consumers. The threads of a process share one turn. Each event loop has its own turn, because a
blocked loop must not delay other consumers.

Invariants:
- If any waiter wants the turn, one waiter has it.
- A notification never raises an error in the thread that committed the change.
"""

import sys
import threading
import time
from collections.abc import Iterable
from typing import Protocol
from weakref import WeakValueDictionary

from pyesdb.runtime.concurrency.signals import AsyncWaiter, Signal, Waiter
from pyesdb.runtime.concurrency.weak import live_values

CLOSING_S = 2.0
"""How long a closing database waits for consumers that are still open."""
ALL_SUBSCRIPTIONS = -1
"""The number of a group that is notified of the changes of every subscription."""


class GroupMember(Protocol):
    """The interface that a group needs from a consumer."""

    @property
    def is_orphaned(self) -> bool:
        """Whether the consumer's database is closed."""
        ...

    def release_undelivered(self) -> None:
        """Release the events that were claimed but not yet delivered."""
        ...

    def leave(self) -> bool:
        """Start releasing all claimed events, without blocking. Returns whether there are any."""
        ...

    def wait_until_left(self, end: float) -> None:
        """After `leave`, wait until all events are released, or until `end` (monotonic seconds)."""
        ...


class _Turn:
    """The waiter that has the turn, and the waiters that are queued for it."""

    def __init__(self) -> None:
        self.holder: Waiter | None = None
        self.queue: dict[Waiter, None] = {}


class ConsumerGroup:
    """The consumers of one subscription in this process."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.changed = Signal()
        """Notified when events are returned or settled, or the subscription changes."""
        self._members: WeakValueDictionary[int, GroupMember] = WeakValueDictionary()
        self.open_members: set[int] = set()
        """The `id` of each consumer that has not been closed."""
        # reentrant, because garbage collection may call `leave` while this thread holds the mutex
        self._mutex = threading.RLock()
        self._turns: dict[object, _Turn] = {}

    def join(self, member: GroupMember) -> None:
        """Add a consumer."""
        with self._mutex:
            self._members[id(member)] = member
            self.open_members.add(id(member))

    def on_closed(self, member: GroupMember) -> None:
        """Record that a consumer needs no more notifications. It may still hold events."""
        self.open_members.discard(id(member))

    @property
    def members(self) -> list[GroupMember]:
        """The consumers of this process."""
        with self._mutex:
            return live_values(self._members)

    def enter(self, waiter: Waiter) -> bool:
        """Return True if `waiter` gets the turn. Otherwise it is woken when the turn is free."""
        with self._mutex:
            turn = self._turns.setdefault(_get_loop(waiter), _Turn())
            turn.queue[waiter] = None  # enqueue first, so a concurrent `leave` sees the waiter
            if turn.holder is None:
                turn.holder = waiter
            if turn.holder is waiter:
                turn.queue.pop(waiter, None)
            return turn.holder is waiter

    def leave(self, waiter: Waiter) -> None:
        """Remove a waiter. If it had the turn, or was woken to take it, wake the next waiter."""
        with self._mutex:
            turn = self._turns.get(loop := _get_loop(waiter))
            if turn is None:
                return
            turn.queue.pop(waiter, None)
            if turn.holder is waiter:
                turn.holder = None
            waiting = list(turn.queue) if turn.holder is None else []
            if turn.holder is None and not waiting:
                self._turns.pop(loop, None)
        if waiting:
            waiting[0].wake()

    def notify_all(self) -> None:
        """Wake all waiters to poll again, including those that wait for the turn."""
        self.changed.notify()
        for turn in list(self._turns.values()):
            for waiter in list(turn.queue):
                waiter.wake()


def _get_loop(waiter: Waiter) -> object:
    return waiter.loop if isinstance(waiter, AsyncWaiter) else None


class ConsumerGroups:
    """The groups of one store, by the number of the subscription."""

    def __init__(self) -> None:
        self._mutex = threading.RLock()
        self._groups: WeakValueDictionary[int, ConsumerGroup] = WeakValueDictionary()
        self.has_had_group = False
        """Whether a group has ever existed. If not, commits skip the notifications."""

    def of(self, number: int) -> ConsumerGroup:
        """Return the group of a subscription, and create it if necessary."""
        with self._mutex:
            group = self._groups.get(number)
            if group is None:
                self.has_had_group = True
                group = self._groups[number] = ConsumerGroup(number)
            return group

    def all(self) -> list[ConsumerGroup]:
        """Return the existing groups."""
        return live_values(self._groups)

    def subscription_numbers(self) -> list[int]:
        """The subscriptions that have an open consumer."""
        return sorted(group.number for group in self.all() if group.open_members)

    def on_change(self, number: int) -> None:
        """Notify the waiters of one subscription."""
        for group in self._groups.get(number), self._groups.get(ALL_SUBSCRIPTIONS):
            if group is not None:
                group.changed.notify()

    def notify_all(self) -> None:
        """Let all waiters poll again."""
        for group in self.all():
            group.notify_all()

    def reset(self) -> None:
        """Release all undelivered claims, because subscriptions were reset or removed."""
        for group in self.all():
            for member in group.members:
                member.release_undelivered()
            group.notify_all()

    def leave(self, *, of_all: bool = False) -> list[GroupMember]:
        """Make orphaned consumers (all consumers, if `of_all`) release their events.

        Returns the consumers that have events to release.
        """
        members = [member for group in self.all() for member in group.members]
        return [member for member in members if (of_all or member.is_orphaned) and member.leave()]


def close_members(groups: Iterable[ConsumerGroups], *, of_all: bool = False) -> None:
    """Make consumers release their events before their database closes, and wait briefly.

    With `of_all`, which is used at exit, the consumers of open databases are included.
    """
    if sys.is_finalizing():  # other threads cannot run during interpreter shutdown
        return
    leaving = [member for store_groups in groups for member in store_groups.leave(of_all=of_all)]
    deadline = time.monotonic() + CLOSING_S
    for member in leaving:
        member.wait_until_left(deadline)
