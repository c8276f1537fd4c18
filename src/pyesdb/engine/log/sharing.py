"""The keys of the streams that stores share, and the catalog's list of these streams.

Each such NATS stream is one Raft group. `engine/node/cluster` assigns the stores to the groups.

Invariants:
- A period begins only in a stream that the catalog lists when it records the period.
- The request to add a stream names the list's version, so a retired stream is never listed again.
"""

from collections.abc import Collection

import msgspec

PERIODS_MAX = 1_000
"""A shared stream accepts at most this many stores, because retirement closes all their periods."""
OWN_STORES_MAX = 200
"""With `raft_group = "auto"`, a cluster shares streams only above this number of stores."""
LASTING_SINCE = 8
"""From this machine version, a new stream ages only on request. Older nodes make no requests."""
READY_SINCE = 8
"""From this machine version, a stream is kept ready, and stores may borrow it. An older node would
retire that stream by age, and would not end a borrowed period."""


class SharedList(msgspec.Struct, frozen=True, array_like=True):
    """The shared streams that accept new periods, oldest first. Unlisted ones are *retired*."""

    version: int = 0
    streams: tuple[str, ...] = ()
    aging_since: dict[str, int | None] = {}
    """When a stream's retirement was requested (us), or None while the stream is *lasting*.

    A stream that is missing here began before LASTING_SINCE, and ages from its creation.
    """

    def is_lasting(self, key: str) -> bool:
        """True if a stream is listed, and age does not retire it."""
        return key in self.aging_since and self.aging_since[key] is None

    def with_stream(self, key: str, machine: int) -> SharedList:
        """Return the list with a new stream. `machine` is the cluster's version."""
        aging_since = self.aging_since.copy()
        if machine >= LASTING_SINCE:
            aging_since[key] = None
        return SharedList(self.version, (*self.streams, key), aging_since)

    def with_aging(self, keys: Collection[str], now: int) -> SharedList:
        """Return the list in which these streams age. A repeated request keeps the first time."""
        requests = dict.fromkeys(filter(self.is_lasting, keys), now)
        return SharedList(self.version, self.streams, self.aging_since | requests)

    def without(self, keys: Collection[str]) -> SharedList:
        """Return the list in which these streams are retired."""
        streams = tuple([key for key in self.streams if key not in keys])
        aging_since = {key: since for key, since in self.aging_since.items() if key in streams}
        return SharedList(self.version, streams, aging_since)


def build_shared_key(unique: str, replicas: int) -> str:
    """Return the key of a shared stream for logs with this number of replicas."""
    return f"m{unique}r{replicas}"


def is_shared(key: str) -> bool:
    """Return True if a stream carries the periods of many stores."""
    return key.startswith("m")


def parse_replicas(key: str) -> int:
    """Return how many replicas a shared stream should have."""
    return int(key.rpartition("r")[2])
