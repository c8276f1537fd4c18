"""Tools for tests that consume persistent subscriptions with the official Python client."""

import threading
from contextlib import suppress
from itertools import islice
from typing import Any, Self

import pyesdb
from tests.support.kurrent.server import official


def numbered(first: int, end: int, type: str = "Counted") -> list[pyesdb.NewEvent]:
    """Events whose data are these numbers."""
    return [pyesdb.NewEvent(type, number) for number in range(first, end)]


def taken(group: Any, count: int, nack: str = "") -> list[tuple[int, int]]:
    """Receive and settle events. Return the number and the retry count of each."""
    found = []
    for event in islice(group, count):
        found.append((int(event.data), event.retry_count))
        if nack:
            group.nack(event, nack)
        else:
            group.ack(event)
    return found


def figures(store: pyesdb.Store, name: str) -> tuple[int, int, int]:
    """The lag of a subscription, its events in flight, and its parked events."""
    info = store.subscription_info(name)
    return info.lag, info.in_flight, info.parked


class Collector:
    """Receives and acknowledges the events of a connection on a thread."""

    def __init__(self, group: Any) -> None:
        self.events: list[Any] = []
        self._group = group
        self._thread = threading.Thread(target=self._collect)

    def _collect(self) -> None:
        with suppress(official().exceptions.ProgrammingError):  # it was stopped before the ack
            for event in self._group:
                self.events.append(event)
                self._group.ack(event)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._group.stop()
        self._thread.join()
