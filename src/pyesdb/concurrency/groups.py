"""Consumers of one process that share a source of work: which of them polls for all, and who wakes.

Of the waiting consumers of a group one has the turn: it polls, and waits for what is new. When it
has found something, or waits for something of its own, it passes the turn on. So a new event does
not wake them all. The threads of a process share one turn, and each event loop has its own, because
a loop that is blocked must not keep others waiting.

Invariants:
- If a waiter wants the turn, some waiter has it.
- Notifying raises no error into the thread that committed a change.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable
from typing import Protocol
from weakref import WeakValueDictionary

from pyesdb.concurrency.signals import AsyncWaiter, Signal, Waiter
from pyesdb.concurrency.weak import alive
from pyesdb.model.mutexes import new_rlock

CLOSING_S = 2.0
"""How long the close of a database waits for consumers that were not closed."""


class Member(Protocol):
    """A consumer, as its group needs it."""

    @property
    def orphaned(self) -> bool:
        """Whether the database that it was made with is closed."""
        ...

    def return_ready(self) -> None:
        """Return what was claimed and not delivered yet."""
        ...

    def leave(self) -> bool:
        """Begin to return what it holds, without waiting; whether there is anything to return."""
        ...

    def wait_until_left(self, end: float) -> None:
        """Wait, after `leave`, until all is returned, or until `end` (monotonic seconds)."""
        ...


class _Turn:
    """The waiter that has the turn, and those that want it."""

    def __init__(self) -> None:
        self.holder: Waiter | None = None
        self.queue: dict[Waiter, None] = {}


class Group:
    """The consumers of one subscription in this process."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.changed = Signal()
        """Notified when events are returned or settled, or the subscription changes."""
        self._members: WeakValueDictionary[int, Member] = WeakValueDictionary()
        # reentrant: a task that is collected as garbage leaves, whatever this thread is doing
        self._mutex = new_rlock()
        self._turns: dict[object, _Turn] = {}

    def join(self, member: Member) -> None:
        """Add a consumer."""
        with self._mutex:
            self._members[id(member)] = member

    @property
    def members(self) -> list[Member]:
        """The consumers of this process."""
        with self._mutex:
            return alive(self._members)

    def enter(self, waiter: Waiter) -> bool:
        """Ask for the turn. Returns whether `waiter` has it; else it is woken when it may."""
        with self._mutex:
            turn = self._turns.setdefault(_place(waiter), _Turn())
            turn.queue[waiter] = None  # first, so that a waiter that leaves meanwhile finds it
            if turn.holder is None:
                turn.holder = waiter
            if turn.holder is waiter:
                turn.queue.pop(waiter, None)
            return turn.holder is waiter

    def leave(self, waiter: Waiter) -> None:
        """Want the turn no longer. A waiter that had it, or was woken for it, passes it on."""
        with self._mutex:
            turn = self._turns.get(place := _place(waiter))
            if turn is None:
                return
            turn.queue.pop(waiter, None)
            if turn.holder is waiter:
                turn.holder = None
            waiting = list(turn.queue) if turn.holder is None else []
            if turn.holder is None and not waiting:
                self._turns.pop(place, None)
        if waiting:
            waiting[0].wake()

    def notify_all(self) -> None:
        """Let all waiters poll again, also those that wait for the turn."""
        self.changed.notify()
        for turn in list(self._turns.values()):
            for waiter in list(turn.queue):
                waiter.wake()


def _place(waiter: Waiter) -> object:
    return waiter.loop if isinstance(waiter, AsyncWaiter) else None


class Groups:
    """The groups of one store, by the number of the subscription."""

    def __init__(self) -> None:
        self._mutex = new_rlock()
        self._groups: WeakValueDictionary[int, Group] = WeakValueDictionary()
        self.used = False
        """Whether there was ever a group. This is quicker to check after each commit than whether
        there is one."""

    def __bool__(self) -> bool:
        return bool(self._groups)

    def of(self, number: int) -> Group:
        """The group of a subscription, made now if there is none."""
        with self._mutex:
            found = self._groups.get(number)
            if found is None:
                self.used = True
                found = self._groups[number] = Group(number)
            return found

    def all(self) -> list[Group]:
        """The present groups."""
        return alive(self._groups)

    def numbers(self) -> list[int]:
        """The subscriptions that have a group."""
        return sorted(group.number for group in self.all())

    def changed(self, number: int) -> None:
        """Notify the waiters of one subscription."""
        group = self._groups.get(number)
        if group is not None:
            group.changed.notify()

    def notify_all(self) -> None:
        """Let all waiters poll again."""
        for group in self.all():
            group.notify_all()

    def reset(self) -> None:
        """Subscriptions were reset or removed: deliver nothing that was claimed before."""
        for group in self.all():
            for member in group.members:
                member.return_ready()
            group.notify_all()

    def leave(self, *, of_all: bool = False) -> list[Member]:
        """Let the consumers of closed databases return what they hold, or `of_all` databases.

        Returns those that have something to return.
        """
        members = [member for group in self.all() for member in group.members]
        return [found for found in members if (of_all or found.orphaned) and found.leave()]


def close_members(groups: Iterable[Groups], *, of_all: bool = False) -> None:
    """Let consumers return what they hold before their database closes, and wait briefly for them.

    `of_all`: the process ends, so also those whose database is open.
    """
    if sys.is_finalizing():  # other threads never run again
        return
    leaving = [member for found in groups for member in found.leave(of_all=of_all)]
    end = time.monotonic() + CLOSING_S
    for member in leaving:
        member.wait_until_left(end)
