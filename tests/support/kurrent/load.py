"""Writers and a subscriber that use the official client as an application would during failures."""

import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from threading import Event, Thread
from typing import Any
from uuid import UUID

import pyesdb
from tests.support.kurrent.server import event, official
from tests.support.waiting import until

WRITERS = 4
_CLOSING_S = 30.0
"""How long `close` waits for the threads."""


def _start(work: Callable[..., None], *args: Any) -> Future[None]:
    """Run in a daemon thread: the client reconnects without a deadline, and may never return."""
    future = Future[None]()

    def run() -> None:
        try:
            future.set_result(work(*args))
        except Exception as error:  # noqa: BLE001  (the future raises it)
            future.set_exception(error)

    Thread(target=run, daemon=True).start()
    return future


class Load:
    """Each writer repeats an append until it is acknowledged. Half of them expect a revision."""

    def __init__(self, connect: Callable[[], Any]) -> None:
        self._connect, self._kurrent = connect, official()
        self._acknowledged: dict[UUID, int] = {}
        self._received: list[tuple[UUID, int]] = []
        self._ends_writing, self._ends = Event(), Event()
        self._subscription: Any = None
        self._writers = [_start(self._write, number) for number in range(WRITERS)]
        self._subscriber = _start(self._subscribe)

    def _retry(self, call: Callable[[], Any]) -> Any:
        errors = self._kurrent.exceptions
        while not self._ends.is_set():
            try:
                return call()
            except errors.WrongCurrentVersionError, errors.AccessDeniedError:
                raise
            except errors.KurrentDBClientError:
                time.sleep(0.05)
        return None

    def _write(self, number: int) -> None:
        states, revision = self._kurrent.StreamState, -1
        with self._retry(self._connect) as client:
            while not self._ends_writing.is_set():
                new = event()
                expected = (
                    states.ANY if number % 2 else states.NO_STREAM if revision < 0 else revision
                )
                options = {"current_version": expected, "events": [new] if number < 2 else new}
                self._acknowledged[new.id] = self._retry(
                    lambda options=options: client.append_to_stream(f"w-{number}", **options)
                )
                revision += 1

    def _subscribe(self) -> None:
        def follow() -> None:
            after = self._received[-1][1] if self._received else None
            with client.subscribe_to_all(commit_position=after) as self._subscription:
                for found in self._subscription:
                    self._received.append((found.id, found.commit_position))

        with self._retry(self._connect) as client:
            self._retry(follow)

    def _until(self, reached: Callable[[], bool], running: list[Future[None]]) -> None:
        until(lambda: reached() or any(future.done() for future in running))
        assert reached(), [future.exception() for future in running if future.done()]

    def wait_for_progress(self) -> None:
        """Wait until more events were acknowledged, and the subscriber has them."""
        goal, running = len(self._acknowledged) + 40, [*self._writers, self._subscriber]
        self._until(lambda: min(len(self._acknowledged), len(self._received)) >= goal, running)

    def check(self, store: pyesdb.Store) -> None:
        """End the writers. Each acknowledged event must be stored and received exactly once."""
        self._ends_writing.set()
        for writer in self._writers:
            writer.result()
        acknowledged = sorted(self._acknowledged.items(), key=lambda pair: pair[1])
        stored = [(e.id, e.position) for e in store.read_all(consistency="linearizable")]
        assert stored == acknowledged
        self._until(lambda: len(self._received) >= len(stored), [self._subscriber])
        assert self._received == stored

    def close(self) -> None:
        """End the threads. This needs its own deadline, because a test times out only once."""
        self._ends_writing.set()
        self._ends.set()
        end = time.monotonic() + _CLOSING_S
        while wait([*self._writers, self._subscriber], 0.05).not_done:
            assert time.monotonic() < end, "a call of the client has not returned"
            with suppress(AttributeError):  # there is no subscription yet
                self._subscription.stop()
