"""Counts the calls and connections that the server has not served, in all protocols."""

import time
from collections import Counter
from typing import Literal, get_args

from pyesdb.runtime.telemetry.log import server_logger as logger

Reason = Literal["overload", "timeout", "connections", "memory", "rate"]
RECENT_MINUTES = 5
"""The console reports the rejections of the current minute, and of this many before it."""
_WARNINGS: dict[Reason, str] = {
    "overload": (
        "The server is overloaded, and refuses calls of %s that it cannot answer in time. Reduce "
        "the load, or add capacity."
    ),
    "connections": (
        "The server refuses connections of %s, because too many are open. Close unused "
        "connections, or raise the server's `ulimit -n`."
    ),
}


class RejectionCounter:
    """The rejections of one process. The event loop counts them, and any thread may read them."""

    def __init__(self) -> None:
        self.totals = Counter[str](dict.fromkeys(get_args(Reason), 0))
        """Each reason starts at 0, so that Prometheus sees its first increase."""
        self._by_minute: dict[int, Counter[str]] = {}

    def add(self, reason: Reason, token: str | None = None) -> None:
        """Count one rejection. `token` is a token's name. Logs a reason at most once a minute."""
        self.totals[reason] += 1
        if (minute := _get_minute()) not in self._by_minute:
            self._by_minute = self._select_recent() | {minute: Counter[str]()}
        counts = self._by_minute[minute]
        counts[reason] += 1
        if counts[reason] == 1 and reason in _WARNINGS:
            clients = "unauthenticated clients" if token is None else f"the token {token!r}"
            logger.warning(_WARNINGS[reason], clients)

    def count_recent(self) -> Counter[str]:
        """Return the rejections of the last minutes, by reason."""
        return sum([counts.copy() for counts in self._select_recent().values()], Counter[str]())

    def _select_recent(self) -> dict[int, Counter[str]]:
        first = _get_minute() - RECENT_MINUTES
        return {minute: counts for minute, counts in self._by_minute.items() if minute >= first}


def _get_minute() -> int:
    return int(time.monotonic() // 60)
