"""The requests between the processes of one server, and their answers; see `server/DESIGN.md`."""

import msgspec

from pyesdb.model.calls.administration import Request
from pyesdb.model.results import ClientFigures


class CallStatistics(msgspec.Struct, array_like=True, gc=False):
    """The count, failures and total duration of one kind of call."""

    count: int = 0
    failed: int = 0
    seconds: float = 0.0


class ProcessState(msgspec.Struct, frozen=True):
    """One process's part of the server's metrics. The fields match `CallMeter`."""

    number: int
    pid: int
    is_silent: bool = False
    """True if the process has not answered. The other fields then repeat its last answer."""
    cpu_s: float = 0.0
    clients: list[ClientFigures] = []
    connections: int = 0
    calls: dict[str, CallStatistics] = {}
    latency: dict[str, list[int]] = {}
    stores: dict[str, dict[str, CallStatistics]] = {}
    errors: dict[str, int] = {}
    rejections: dict[str, int] = {}
    recent_rejections: dict[str, int] = {}
    open_stores: int = 0
    memory_budget: int = 0
    memory_used: int = 0
    evictions: dict[str, int] = {}
    shortage: str = ""


class DescribeProcess(Request[ProcessState], frozen=True):
    """Return the state of the answering process."""

    CHANGES = False


class CheckProcess(Request[str], frozen=True):
    """Return why the answering process is not ready, or ""."""

    CHANGES = False


class FollowCommits(Request[None], frozen=True):
    """Announce that the sender has committed to these stores, which may include the catalog."""

    CHANGES = False

    store_ids: frozenset[str]


class ReadOpenStates(Request[dict[int, tuple[int, bytes]]], frozen=True):
    """Return the last entry and the hash chain, by incarnation, of those stores that are open."""

    CHANGES = False

    store_ids: frozenset[str]
