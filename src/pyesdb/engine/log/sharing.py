"""The keys of the streams that stores share, and the catalog's list of these streams.

Each such NATS stream is one Raft group. `engine/node/cluster` assigns the stores to the groups.

Invariants:
- A period begins only in a stream that the catalog lists when it records the period.
- The request to add a stream names the list's version, so a retired stream is never listed again.
"""

import msgspec

PERIODS_MAX = 1_000
"""A shared stream accepts at most this many stores, because retirement closes all their periods."""
OWN_STORES_MAX = 200
"""With `raft_group = "auto"`, a cluster shares streams only above this number of stores."""


class SharedList(msgspec.Struct, frozen=True, array_like=True):
    """The shared streams that accept new periods, oldest first. Unlisted ones are *retired*."""

    version: int = 0
    streams: tuple[str, ...] = ()


def build_shared_key(unique: str, replicas: int) -> str:
    """Return the key of a shared stream for logs with this number of replicas."""
    return f"m{unique}r{replicas}"


def is_shared(key: str) -> bool:
    """Return True if a stream carries the periods of many stores."""
    return key.startswith("m")


def parse_replicas(key: str) -> int:
    """Return how many replicas a shared stream should have."""
    return int(key.rpartition("r")[2])
