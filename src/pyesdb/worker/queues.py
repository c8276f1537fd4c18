"""Queues jobs for their turns, and limits each read model's share of the threads.

An outage of a read model shows only when a turn blocks, and by then the turns of other stores have
blocked too. So threads are reserved in advance. The schedule's mutex guards this class.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Hashable, Iterator, Mapping
from typing import Generic, TypeVar

J = TypeVar("J")

CONSUMERS = None
"""The group of all consumers. The group of a projection identifies its read model."""


class ThreadShares:
    """Counts busy threads per group. `groups` maps each plan's name to its group."""

    def __init__(self, groups: Mapping[str, Hashable], threads: int) -> None:
        self._groups = groups
        self._threads = threads
        self._busy = Counter(dict.fromkeys(groups.values(), 0))

    def add(self, name: str, threads: int) -> None:
        """Record that a plan has taken (1) or released (-1) a thread."""
        self._busy[self._groups[name]] += threads

    def allows(self, name: str) -> bool:
        """Whether a plan may take another thread.

        A read model leaves a thread for each group that has none, but at most half of the threads.
        If the model has no thread yet, it only has to leave a thread for the consumers.
        """
        group, busy = self._groups[name], self._busy
        if group is CONSUMERS:
            return True
        idle_groups = [other for other, threads in busy.items() if not threads]
        reserved = len(idle_groups) if busy[group] else idle_groups.count(CONSUMERS)
        return self._threads - busy.total() > min(reserved, self._threads // 2)


class FairQueue(Generic[J]):
    """One FIFO queue of jobs for each plan. The plans take turns, so that none starves."""

    def __init__(self, names: list[str], shares: ThreadShares) -> None:
        self.by_plan = {name: OrderedDict[J, None]() for name in names}
        self._order = deque(names)
        self._shares = shares

    def __iter__(self) -> Iterator[J]:
        return (job for jobs in self.by_plan.values() for job in jobs)

    def __bool__(self) -> bool:
        return any(self.by_plan.values())

    def next_name(self) -> str | None:
        """Return the next plan that has a job and may take a thread."""
        for name in self._order:
            if self.by_plan[name] and self._shares.allows(name):
                return name
        return None

    def pop(self) -> J | None:
        """Remove and return the next job that may begin a turn."""
        if (name := self.next_name()) is None:
            return None
        self._order.remove(name)
        self._order.append(name)
        return self.by_plan[name].popitem(last=False)[0]
