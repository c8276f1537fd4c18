"""The signals of one store: for new events, and for changes of its subscriptions.

A notification carries no data: the waiter reads the store again. So a spurious notification costs
only a read, and no notification has to be repeated.
"""

from collections.abc import Callable, Iterable

from pyesdb.model import commands as c
from pyesdb.model.subscriptions import GENERATION
from pyesdb.runtime.concurrency.groups import ConsumerGroups
from pyesdb.runtime.concurrency.signals import HeadSignal, Signal


class StoreSignals:
    """The signals of one store in this process. `on_wait()` is called when a waiter is added."""

    def __init__(self, on_wait: Callable[[], None] = lambda: None) -> None:
        self.head = HeadSignal(on_wait)
        """Notified of new events."""
        self.external = Signal(on_wait)
        """Notified of entries that other processes or nodes have written."""
        self.groups = ConsumerGroups()
        """The subscriptions that have consumers in this process."""
        self.failures = 0
        """The number of failed checks for changes. After each one, all waiters read again."""

    @property
    def is_watched(self) -> bool:
        """Whether any thread or task waits for new events or entries."""
        return bool(self.head.waiting or self.external.waiting)

    def notify_all(self) -> None:
        """Wake all waiters, so that they read again."""
        self.head.notify()
        self.external.notify()
        self.groups.notify_all()

    def on_check_failed(self) -> None:
        """Count a failed check, and wake all waiters. If the error persists, their reads fail."""
        self.failures += 1
        self.notify_all()


def notify_consumers(groups: ConsumerGroups, commands: Iterable[c.Command]) -> None:
    """Notify the consumers that these committed commands may affect."""
    for command in commands:
        match command:
            case c.Claim() | c.Settle() if not (command.acks or command.nacks):
                pass
            case c.ClaimNew(acks=()) | c.RemoveSubscription(name=c.SCAVENGE_BOUND):
                pass
            case c.Claim() | c.ClaimNew() | c.Settle() | c.Gone() | c.Tick():
                groups.on_change(command.subscription)
                groups.on_change(command.subscription + GENERATION)  # it may have been replaced
            case c.SaveSubscription() if command.replaces:
                groups.notify_all()
            case c.ResetSubscription() | c.RemoveSubscription():
                groups.reset()
            case c.UpdateSubscription() | c.WidenSubscription() | c.Unpark():
                groups.notify_all()
            case _:
                pass
