"""Queues jobs for their turns, and limits the threads of each read model and each consumer.

An outage is detected only when a turn blocks, and by then the turns of other stores have blocked
too. So threads are reserved in advance. The schedule's mutex guards this class.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Hashable, Iterator, Mapping
from itertools import islice

from pyesdb.worker.scheduling.rebuild_shares import Rebuild, RebuildShares

Model = Hashable | None
"""Identifies a read model in which several stores can share a turn. With None or a `Rebuild`, a
job works alone."""

CONSUMERS = None
"""The group of all consumers. The group of a projection identifies its read model."""


class ThreadShares:
    """Counts busy threads per group and per read model. `groups` maps a plan's name to its group.

    `max_turns(model)` returns how many turns a read model can run at once. With `is_serial`, all
    consumers together get one thread.
    """

    def __init__(
        self,
        groups: Mapping[str, Hashable],
        threads: int,
        max_turns: Callable[[Hashable], int],
        *,
        is_serial: bool = False,
    ) -> None:
        self._is_serial = is_serial
        self._max_turns = max_turns
        self._model_turns: dict[Hashable, int] = {}
        self._groups = groups
        self._threads = threads
        self._busy_threads = Counter(dict.fromkeys(groups.values(), 0))
        self._free_threads = threads
        self._consumer_count = list(groups.values()).count(CONSUMERS)
        self._consumer_threads: dict[str, int] = {}
        """The threads of each consumer that has any."""
        reserved = min(len(self._busy_threads) - 1, threads // 2)
        self._rebuilds = RebuildShares(threads - reserved)

    def add(self, name: str, threads: int, model: Model = None) -> None:
        """Record that a plan has taken (1) or released (-1) a thread."""
        self._free_threads -= threads
        self._busy_threads[self._groups[name]] += threads
        if self._groups[name] is CONSUMERS and (
            own := self._consumer_threads.pop(name, 0) + threads
        ):
            self._consumer_threads[name] = own
        if isinstance(model, Rebuild):
            self._rebuilds.add(model, threads)
        elif model is not None and (turns := self._model_turns.pop(model, 0) + threads):
            self._model_turns[model] = turns

    def allows_model(self, model: Model) -> bool:
        """Whether a read model can run another turn. If not, its stores wait and share a turn."""
        if isinstance(model, Rebuild):
            return self._rebuilds.allows(model)
        turns = self._model_turns.get(model) if model is not None else None
        return turns is None or turns < self._max_turns(model)

    def allows(self, name: str) -> bool:
        """Whether a plan may take another thread.

        A busy plan must leave one thread free for each idle read model, and one for the other
        consumers, up to half of all threads. An idle plan must leave only one for the other kind.
        """
        group, busy = self._groups[name], self._busy_threads
        if self._is_serial and group is CONSUMERS and busy[CONSUMERS]:
            return False
        if self._free_threads > self._threads // 2:
            return True
        idle_groups = [other for other, threads in busy.items() if not threads]
        if group is not CONSUMERS:
            reserved = len(idle_groups) if busy[group] else idle_groups.count(CONSUMERS)
        elif name in self._consumer_threads:
            reserved = len(idle_groups) + (len(self._consumer_threads) < self._consumer_count)
        else:
            reserved = bool(busy[CONSUMERS] and idle_groups and self._threads > 3)
        if group is CONSUMERS and not reserved:
            return True
        return self._free_threads > reserved


class FairQueue[J]:
    """FIFO queues of jobs. The plans take turns, and so do a plan's read models."""

    def __init__(self, names: list[str], shares: ThreadShares) -> None:
        self._by_plan = {name: OrderedDict[Model, OrderedDict[J, None]]() for name in names}
        self._queue_keys: dict[J, tuple[str, Model]] = {}
        self._order = deque(names)
        self._shares = shares

    def __iter__(self) -> Iterator[J]:
        return iter(self._queue_keys)

    def __bool__(self) -> bool:
        return bool(self._queue_keys)

    def __contains__(self, job: J) -> bool:
        return job in self._queue_keys

    def add(self, job: J, name: str, model: Model = None, *, first: bool = False) -> None:
        """Queue a job that is not queued yet. With `first`, it overtakes its plan's other jobs."""
        self._queue_keys[job] = name, model
        models = self._by_plan[name]
        if (jobs := models.get(model)) is None:
            jobs = models[model] = OrderedDict()
        jobs[job] = None
        if first:
            jobs.move_to_end(job, last=False)
            models.move_to_end(model, last=False)

    def discard(self, job: J) -> None:
        """Remove a job if it is queued."""
        if (key := self._queue_keys.pop(job, None)) is not None:
            models = self._by_plan[key[0]]
            del models[key[1]][job]
            if not models[key[1]]:
                del models[key[1]]

    def next_key(self) -> tuple[str, Model] | None:
        """Return the next plan and read model that have a job and may take a thread."""
        for name in self._order if self._queue_keys else ():
            if (models := self._by_plan[name]) and self._shares.allows(name):
                for model in models:
                    if self._shares.allows_model(model):
                        return name, model
        return None

    def pop(self, count: int = 1) -> list[J]:
        """Remove the jobs of the next turn: one, or up to `count` that share a read model."""
        if (key := self.next_key()) is None:
            return []
        name, model = key
        self._order.remove(name)
        self._order.append(name)
        self._by_plan[name].move_to_end(model)
        is_alone = model is None or isinstance(model, Rebuild)
        jobs = list(islice(self._by_plan[name][model], 1 if is_alone else count))
        for job in jobs:
            self.discard(job)
        return jobs
