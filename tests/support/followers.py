"""Followers that wait on threads, and the watchers that a server has for them."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.support.waiting import until


@contextmanager
def collecting(store: Any, follower: Any) -> Iterator[list[Any]]:
    """Yield the growing list of a follower's events, once it waits for new ones."""
    events: list[Any] = []
    changes = store._store().changes

    def list_waiters() -> set[Any]:
        return {*changes.head.waiting.copy(), *changes.names.waiting.copy()}

    others = list_waiters()
    thread = threading.Thread(target=events.extend, args=(follower,), daemon=True)
    thread.start()
    try:
        until(lambda: list_waiters() - others)
        yield events
    finally:
        follower.stop()
        thread.join()


def list_watchers(server: Any) -> list[Any]:
    """The watchers of all clients of a `Serving`."""
    callers = list(server.app.service.callers)
    return [watcher for each in callers for watcher, _ in list(each._watches._watchers.values())]
