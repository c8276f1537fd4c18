"""The periods of the catalog's own log.

A store finds its next stream in the catalog. The catalog cannot do that, so its `Close` names the
next stream, which is created in advance. The catalog therefore never sleeps.

This stream is the *successor* of one particular period. Its name contains the entry after which
that period began. From that number, any node can determine whether a `Close` can still name the
stream.

Invariants:
- A `Close` names only an existing stream that was created to follow the period that it ends.
- A stream is deleted only if no required replica will read it, and no `Close` can still name it.
"""

import re
import secrets
from collections.abc import Callable, Iterable
from typing import Protocol

from pyesdb.engine.log.contract import Log, LogStatus, State
from pyesdb.engine.log.periods import FIRST, End, LogRecord, OnDone, Period, PeriodLog
from pyesdb.model.commands import Command

SUCCESSOR = re.compile(r"c([0-9]+)x[0-9a-f]+")
"""The `Period.stream` of each period of the catalog except the first."""


class CatalogStreams(Protocol):
    """The streams of the catalog's log, each named by its `Period.stream`."""

    def names(self) -> list[str]:
        """Return the streams that exist. Raises Unavailable."""
        ...

    def make(self, stream: str) -> None:
        """Create an empty stream. Raises Unavailable."""
        ...

    def delete(self, stream: str) -> None:
        """Delete a stream if it exists. Raises Unavailable."""
        ...


def to_period(end: End) -> Period:
    """Return the period that a catalog follows after its last `Close`."""
    return Period(end.successor, end.entry) if end.entry else FIRST


def to_log_record(end: End) -> LogRecord:
    """Build a `LogRecord` for the catalog's own log."""
    return LogRecord(periods=(to_period(end),), last=None)


def find_old_streams(names: Iterable[str], end: End) -> list[str]:
    """Return the streams of the periods before `end`, and the successors that no `Close` named."""
    current = to_period(end).stream
    return [name for name in names if name != current and parse_preceding_close(name) < end.entry]


def parse_preceding_close(stream: str) -> int:
    """Return the catalog's last `Close` when a successor was created; -1 for other streams."""
    match = SUCCESSOR.fullmatch(stream)
    return int(match[1]) if match else -1


def has_missed_close(applied: int, closed_elsewhere: Iterable[int]) -> bool:
    """True if a peer has applied a later `Close`, so this node's stream may have been deleted."""
    return any(applied < closed for closed in closed_elsewhere)


class CatalogLog(PeriodLog):
    """The catalog's log on one node. The parameters are methods of `log.periods.PeriodSource`."""

    def __init__(
        self,
        end: Callable[[], End],
        follow: Callable[[Period], Log],
        later: Callable[[float, Callable[[], None]], None],
    ) -> None:
        super().__init__(_CatalogPeriodSource(self, end, follow, later))

    def begin_next_period(self, streams: CatalogStreams) -> None:
        """Create a successor, and send the `Close` that names it. Another node may win."""
        closed = self.end.entry
        successor = f"c{closed}x{secrets.token_hex(8)}"
        streams.make(successor)
        with self._mutex:
            if self.end.entry == closed:  # otherwise any node may delete the successor
                self.end_period(successor)

    def delete_old_streams(self, streams: CatalogStreams, is_synced: Callable[[int], bool]) -> bool:
        """Delete the streams before the current one; return True if none remains.

        `is_synced(entry)` returns whether enough nodes have synced that entry.
        """
        end = self.end
        old_streams = find_old_streams(streams.names(), end)
        if old_streams and not is_synced(end.entry):
            return False
        for stream in old_streams:
            streams.delete(stream)
        return True


class _CatalogPeriodSource:
    """A `log.periods.PeriodSource` that reads the next period from the log's last `Close`."""

    status = LogStatus(State.OPEN)

    def __init__(
        self,
        log: PeriodLog,
        end: Callable[[], End],
        follow: Callable[[Period], Log],
        later: Callable[[float, Callable[[], None]], None],
    ) -> None:
        self._log = log
        self.end, self.follow, self.call_later = end, follow, later

    def is_abandoned(self, period: Period) -> bool:
        del period
        return False

    def record(self) -> LogRecord:
        return to_log_record(self._log.end)

    def chain(self, entry: int) -> bytes:
        return b""

    def is_sealed(self) -> bool:
        return False

    def seal_revision(self) -> int:
        return 0

    def due(self) -> list[Command]:
        return []

    def open(self, record: LogRecord, after: int, on_done: OnDone) -> None:
        raise AssertionError("The catalog never sleeps.")

    def catch_up(self, on_done: OnDone) -> None:
        raise AssertionError("The catalog never sleeps.")
