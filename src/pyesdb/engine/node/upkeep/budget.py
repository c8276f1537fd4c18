"""The limits on a node's open stores, and the evictions that these limits cause."""

import time
from typing import Literal, NamedTuple

from pyesdb.engine.sqlite.descriptor_locks import count_descriptors
from pyesdb.platform.resources import get_descriptor_limit, get_memory_limit
from pyesdb.runtime.telemetry.log import store_logger as logger

STORES_MAX = 20_000
"""The default of `max_open_stores`. Each store maps memory, and Linux allows 65,530 mappings."""
MEMORY_SHARE = 4
"""The default budget is the process's memory limit divided by this."""
LARGE_MAX = 64
"""At most this many stores have large caches."""
LARGE_BYTES = 8 << 20
"""The memory that is reserved for a store with large caches."""
REOPENINGS_MAX, WINDOW_S = 600, 60.0
"""If this many evicted stores reopen within this time, the node is thrashing, and warns once."""

Limit = Literal["stores", "descriptors", "memory"]


class Usage(NamedTuple):
    """The resources that open stores consume."""

    stores: int = 0
    descriptors: int = 0
    memory: int = 0


class ResourceBudget:
    """Resource limits and current usage. `OpenStores` updates them under its mutex."""

    def __init__(self) -> None:
        self.stores = STORES_MAX
        self.descriptors = get_descriptor_limit() * 2 // 3
        """Stores get two thirds of the limit, leaving the rest for sockets and other files."""
        self.journals = max(0, get_descriptor_limit() - 1024) // 8
        """The journals of quiet stores may use this many additional descriptors."""
        self.memory = default_memory()
        self.processes = 0
        """The number of processes of `pyesdb serve`, which divide the settings; otherwise 0."""
        self.used = Usage()
        self.evictions: dict[Limit, int] = {"stores": 0, "descriptors": 0, "memory": 0}
        self._evicted: dict[int, Limit] = {}
        """The limit that caused each eviction in the current window, by incarnation."""
        self._reopenings = 0
        self._window_end = 0.0
        self._thrashing_until = 0.0
        self._thrashing_limit: Limit = "stores"
        self._has_warned = False

    @property
    def large_stores(self) -> int:
        """The maximum number of stores with large caches, within half of the memory budget."""
        return min(LARGE_MAX, self.memory // 2 // LARGE_BYTES)

    @property
    def is_thrashing(self) -> bool:
        """Whether more stores are active than can stay open."""
        return time.monotonic() < self._thrashing_until

    @property
    def shortage(self) -> str:
        """The limit to raise while the node is thrashing, and otherwise ""."""
        return self._describe_limit(self._thrashing_limit) if self.is_thrashing else ""

    def has_spare_descriptors(self) -> bool:
        """Whether each quiet store may keep its lock file open, as one more descriptor.

        The number of stores is checked too, because their descriptors are counted with a delay.
        """
        expected = (4 + count_descriptors()) * self.used.stores
        return max(self.used.descriptors, expected) < 0.95 * self.descriptors

    def replace(self, old: Usage, new: Usage) -> None:
        """Update the totals after a store's usage has changed from `old` to `new`."""
        stores, descriptors, memory = self.used
        self.used = Usage(
            stores + new.stores - old.stores,
            descriptors + new.descriptors - old.descriptors,
            memory + new.memory - old.memory,
        )

    def find_exceeded_limit(self) -> Limit | None:
        """Return the first exceeded limit, or None."""
        used = self.used
        if used.stores > self.stores:
            return "stores"
        if used.descriptors > self.descriptors:
            return "descriptors"
        return "memory" if used.memory > self.memory else None

    def on_evicted(self, incarnation: int, limit: Limit) -> None:
        """Count a store that was closed because of a limit."""
        self.evictions[limit] += 1
        if (now := time.monotonic()) > self._window_end:
            self._evicted, self._reopenings, self._window_end = {}, 0, now + WINDOW_S
        self._evicted[incarnation] = limit

    def on_opened(self, incarnation: int) -> None:
        """Warn once if evicted stores keep reopening. A single scan of all stores is harmless."""
        limit = self._evicted.pop(incarnation, None)
        if limit is None or time.monotonic() > self._window_end:
            return
        self._reopenings += 1
        if self._reopenings < REOPENINGS_MAX:
            return
        self._thrashing_until = time.monotonic() + WINDOW_S
        self._thrashing_limit = limit
        if not self._has_warned:
            self._has_warned = True
            logger.warning(
                "More stores are active than can stay open (%s), so calls are slower: they must "
                "close one store and open another. Raise %s.",
                f"about {self.used.stores - 1:,}",
                self._describe_limit(limit),
            )

    def _describe_limit(self, limit: Limit) -> str:
        is_divided = self.processes > 1
        share = f" for each of the {self.processes} --processes" if is_divided else ""
        match limit:
            case "stores":
                return f"the setting max_open_stores, which is {self.stores:,}{share}"
            case "memory":
                size = f"{self.memory / 1e6:,.0f} MB"
                return f"the setting memory_budget_bytes, which is {size}{share}"
            case "descriptors":
                text = (
                    "the limit on open files (`ulimit -n`, or LimitNOFILE= of the service), which "
                    f"is {get_descriptor_limit():,}"
                )
                if self.processes:
                    text += ", or restart with more --processes, because each has that limit"
                return text


def default_memory() -> int:
    """Return the default for `memory_budget_bytes`."""
    return get_memory_limit() // MEMORY_SHARE
