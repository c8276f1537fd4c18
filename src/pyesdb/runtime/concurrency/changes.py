"""The signals of one store: for new events, and for changes of its subscriptions.

A notification carries no data: the waiter reads the store again. So a spurious notification costs
only a read, and no notification has to be repeated.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import count

from pyesdb.model import commands as c
from pyesdb.model.errors import PyesdbError
from pyesdb.model.name_hashes import Hashes, merge_hashes
from pyesdb.model.subscriptions import GENERATION
from pyesdb.runtime.concurrency.groups import ConsumerGroups
from pyesdb.runtime.concurrency.recent_names import RecentNames
from pyesdb.runtime.concurrency.signals import HeadSignal, Signal

_revisions = count(1)


class StoreSignals:
    """The signals of one store in this process. `on_wait()` is called when a waiter is added."""

    def __init__(
        self, on_wait: Callable[[], None] = lambda: None, *, is_remote: bool = False
    ) -> None:
        self._on_wait, self._is_remote = on_wait, is_remote
        self.head = HeadSignal(on_wait)
        """Notified of new events."""
        self.names = RecentNames(on_wait, is_remote=is_remote)
        """Notifies a follower with a selector only of the new events that it can match."""
        if not is_remote:  # a client often learns a position before the server's notice names it
            self.head.on_advance = self.names.on_head
        self._plain_followers: set[int] = set()
        """The `id` of each follower that waits for `head`."""
        self._revision = 0
        self._collected: tuple[int, Hashes | None] = -1, None
        """The last result of `collect_hashes`, with the revision of the followers."""
        self.external = Signal(on_wait)
        """Notified of entries that other processes or nodes have written."""
        self.groups = ConsumerGroups()
        """The subscriptions that have consumers in this process."""
        self.failures = 0
        """The number of failed checks for changes. After each one, all waiters read again."""

    @property
    def is_watched(self) -> bool:
        """Whether any thread or task waits for new events or entries."""
        return bool(self.head.waiting or self.external.waiting or self.names.waiting)

    @property
    def position(self) -> int:
        """The last known position. `names` has it just before `head`."""
        return max(self.head.position, self.names.position)

    @property
    def has_followers(self) -> bool:
        """Whether a follower has joined, and has not left. It may be busy instead of waiting."""
        return bool(self._plain_followers or self.names.followers)

    def join(self, follower: object, hashes: Hashes | None, *, uses_names: bool) -> None:
        """Register a follower before its first wait. With `hashes`, it needs only such events."""
        if uses_names:
            self.names.followers[id(follower)] = hashes
        else:
            self._plain_followers.add(id(follower))
        self._revision = next(_revisions)

    def on_progress_checked(self, follower: object) -> None:
        """Ask for a notice of every event, because a program checks this follower while it waits.

        A server would otherwise delay the notices that only advance the follower's position.
        """
        if self._is_remote and self.names.followers.get(id(follower)) is not None:
            self.join(follower, None, uses_names=True)
            with suppress(PyesdbError):  # the waiting call raises it
                self._on_wait()

    def leave(self, follower: object) -> None:
        """Remove a follower. Safe in any thread, signal handler or finalizer."""
        self.names.followers.pop(id(follower), None)
        self._plain_followers.discard(id(follower))
        self._revision = next(_revisions)

    def collect_hashes(self) -> Hashes | None:
        """Return the hashes of all followers, or None if they need a notice of every event."""
        if self.head.waiting or self.external.waiting or self._plain_followers:
            return None
        if (revision := self._revision) != self._collected[0]:
            self._collected = revision, merge_hashes(list(self.names.followers.values()))
        return self._collected[1]

    def notify_all(self) -> None:
        """Wake all waiters, so that they read again."""
        self.head.notify()
        self.names.notify()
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
            case c.ClaimNew(acks=()):
                pass
            case c.RemoveSubscription() if command.name.startswith(c.SCAVENGE_BOUND):
                pass
            case c.Claim() | c.ClaimNew() | c.Settle() | c.Gone() | c.Tick():
                groups.on_change(command.subscription)
                groups.on_change(command.subscription + GENERATION)  # it may have been replaced
            case c.SaveSubscription() if command.replaces:
                groups.notify_all()
            case c.ResetSubscription() | c.RemoveSubscription() | c.RetireSubscription():
                groups.reset()
            case c.UpdateSubscription() | c.WidenSubscription() | c.Unpark() | c.QueueSkipped():
                groups.notify_all()
            case _:
                pass
