"""Detects that a token sends more calls than the server can answer in time, in any protocol.

Invariants:
- An overload begins only after calls have missed their deadlines. A long queue is not enough, so a
  burst that fits into its timeouts is never refused.
- Misses count only while they are a real share of the ended calls. One impatient caller therefore
  gets no other caller of its token refused.
- Refusals prolong an overload only while they outnumber the calls that start, or if its queue has
  taken the token's connections.
- A token with at most `MODEST_CALLS` calls in flight is never refused, however slow the server is.
"""

from collections import deque
from dataclasses import dataclass
from math import exp
from statistics import median
from time import monotonic

from pyesdb.server.monitoring.rejections import Reason, RejectionCounter

MODEST_CALLS = 16
MISSES, OVERLOAD_S = 4, 10.0
"""A token is overloaded while this many of its calls have missed their deadlines in this time."""
MISS_GAP_S = 0.25
"""Closer misses count as one, because a pause or a client's crash ends many calls at once."""
MISS_SHARE, RECENT_S = 0.2, 2.5
"""A miss counts only if this share of the recently ended calls were misses. The weight of an ended
call falls by the factor e in this time. A longer memory would delay the start of an overload."""
SURPLUS = 64
"""An overload is prolonged whenever this many more calls have been refused than started."""
WAIT_SHARE = 0.5
"""The share of its timeout that a call may spend in a queue during an overload."""
PATIENCE_MIN_S = 0.5
"""A caller that leaves sooner, and before its deadline, has not left because the server is slow."""
DELIVERY_S = 0.05
"""The time that a call and its answer are assumed to spend in the network and in the client."""
READ_MAX_S = 1.0
"""In an overload, a read is assumed to need half of its timeout, but at most this long."""
APPEND_FACTOR, APPEND_FACTOR_AFTER = 2.0, 1.25
"""The safety factors of an append's estimate, during an overload and after it. The server cannot
see how long a call has waited in a socket."""
WEIGHT = 0.1
"""The weight of the newest call in a moving average."""


def is_missed(waited_s: float, timeout_s: float | None, *, has_left: bool) -> bool:
    """True if a call has outlasted its timeout, or the patience of a caller that has left."""
    if has_left:
        return waited_s >= min(PATIENCE_MIN_S, (timeout_s or float("inf")) - DELIVERY_S)
    return timeout_s is not None and waited_s > timeout_s


def estimate_read(timeout_s: float) -> float:
    """Return the seconds until a read that starts now has been of use to its caller.

    The duration of its first query would be too short. The server sees neither how many pages
    follow, nor how long each of them waits in a busy client.
    """
    return max(DELIVERY_S, min(timeout_s / 2, READ_MAX_S))


def was_dropped(error: BaseException | None) -> bool:
    """True if an overload has refused a call, also in another process or on another node."""
    return getattr(error, "dropped", False)


@dataclass
class _AppendBacklog:
    """A token's appends that were queued for one store since an overload began."""

    length: int = 0
    mean_length: float = 1.0
    mean_wait_s: float = 0.0
    """Moving averages: the length that the answered appends had found, and their waiting time."""


class OverloadDetector:
    """Keeps the waiting times of one token's calls. Only the event loop records them.

    With None as its token, it keeps the waiting times of connections in a listener's backlog.
    """

    def __init__(self, rejections: RejectionCounter, token: str | None) -> None:
        self._rejections, self._token = rejections, token
        self._misses: deque[tuple[float, float]] = deque(maxlen=MISSES)
        """When each of the last missed calls ended, and how long it had waited."""
        self._recent_calls = self._recent_misses = self._weighed_at = 0.0
        """The weights of the ended calls and of the misses among them, at the time of the last."""
        self._ends_at = 0.0
        self._surplus = 0
        self._cautious_until = 0.0
        """See `on_append_missed`."""
        self.backlogs: dict[str, _AppendBacklog] = {}
        """By store. A backlog is limited until it is empty, or it would grow again at once."""
        self.patience_s = PATIENCE_MIN_S
        """How long the missed calls had waited. It stands in for a timeout that is not sent."""

    @property
    def is_active(self) -> bool:
        """True if the token is overloaded."""
        return monotonic() < self._ends_at

    @property
    def limits_appends(self) -> bool:
        """True during an overload, and until its backlogs are empty."""
        return bool(self.backlogs) or self.is_active

    def count(self, reason: Reason) -> None:
        """Count a call or connection of this token that was not served."""
        self._rejections.add(reason, self._token)

    def record_answer(self) -> None:
        """Record a call that has ended in time."""
        self._weigh_call(monotonic())

    def _weigh_call(self, now: float) -> None:
        decay = exp(min(0.0, self._weighed_at - now) / RECENT_S)
        self._weighed_at = now
        self._recent_calls = decay * self._recent_calls + 1
        self._recent_misses *= decay

    def record_miss(self, waited_s: float, in_flight: int) -> None:
        """Record a call that missed its deadline while the token had `in_flight` calls."""
        now = monotonic()
        self._weigh_call(now)
        self._recent_misses += 1
        if in_flight <= MODEST_CALLS or self._recent_misses < MISS_SHARE * self._recent_calls:
            return
        if self._misses and now < self._misses[-1][0] + MISS_GAP_S:
            return
        self._misses.append((now, waited_s))
        if len(self._misses) == MISSES:
            self._ends_at = max(self._ends_at, self._misses[0][0] + OVERLOAD_S)
            self.patience_s = max(PATIENCE_MIN_S, median(waited for _, waited in self._misses))

    def record_decision(self, *, is_refused: bool) -> None:
        """Record that a queued call with a known timeout has started, or was refused.

        A refusal counts only after at least half of the timeout. If that happens to most calls,
        they would outlast their whole timeout without the refusals. So the overload goes on.
        """
        self._surplus = max(0, self._surplus + (1 if is_refused else -1))
        if self._surplus >= SURPLUS and self.is_active:
            self.prolong()

    def prolong(self) -> None:
        """Continue the overload, also if it has just ended."""
        self._surplus = 0
        self._ends_at = monotonic() + OVERLOAD_S

    def estimate_append(self, store_id: str) -> float:
        """Return the seconds until an append that is queued now is answered."""
        if (backlog := self.backlogs.get(store_id)) is None:
            return DELIVERY_S
        wait_s = backlog.mean_wait_s * backlog.length / backlog.mean_length
        return DELIVERY_S + (APPEND_FACTOR if self.is_active else APPEND_FACTOR_AFTER) * wait_s

    def on_append_missed(self) -> None:
        """Let new backlogs assume a slow store for a while.

        Without a limit until its first answer, a backlog would again grow past its deadlines, and
        then need several timeouts to shrink. Late reads say nothing about a store's appends.
        """
        self._cautious_until = monotonic() + OVERLOAD_S

    def _new_backlog(self) -> _AppendBacklog:
        if monotonic() < self._cautious_until:
            return _AppendBacklog(mean_length=MODEST_CALLS, mean_wait_s=DELIVERY_S)
        return _AppendBacklog()

    def on_append_queued(self, store_id: str) -> int:
        """Count an append, and return its place in the store's backlog."""
        if store_id not in self.backlogs:
            self.backlogs[store_id] = self._new_backlog()
        backlog = self.backlogs[store_id]
        backlog.length += 1
        return backlog.length

    def on_append_ended(self, store_id: str, place: int, waited_s: float) -> None:
        """Record how long an append has waited in the place that `on_append_queued` returned."""
        if (backlog := self.backlogs.get(store_id)) is None:  # a peer has changed its identity
            return
        backlog.length -= 1
        backlog.mean_length += WEIGHT * (place - backlog.mean_length)
        backlog.mean_wait_s += WEIGHT * (waited_s - backlog.mean_wait_s)
        if not backlog.length:
            del self.backlogs[store_id]
