"""A writer and a follower for each protocol, which retry like applications with default settings.

Each function connects, and yields a time whenever it is served. A writer yields the start of its
append. A follower yields the start of the append whose event it has received.
"""

import ssl
import time
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from pathlib import Path
from threading import Event, Thread
from typing import Any, NamedTuple

import httpx

import pyesdb
from tests.support.kurrent.server import event, official
from tests.support.server.api import messages

PAUSE_S = 1.0
Times = Generator[float]


class Target(NamedTuple):
    """A store behind some hosts. Writers only connect until `writes` is set."""

    hosts: str
    store_id: str
    token: str
    ca: Path
    writes: Event

    def native(self) -> pyesdb.Database:
        return pyesdb.open(f"pyesdb://{self.token}@{self.hosts}?tls_ca={self.ca}&spread=off")

    def http(self) -> httpx.Client:
        return httpx.Client(
            base_url=f"https://{self.hosts}/api/v1/stores/{self.store_id}",
            headers={"authorization": f"Bearer {self.token}"},
            verify=ssl.create_default_context(cafile=self.ca),
            limits=httpx.Limits(keepalive_expiry=None),
            timeout=None,
            trust_env=False,
        )

    def kurrent(self) -> Any:
        address = f"kurrentdb://{self.store_id}:{self.token}@{self.hosts}"
        return official().KurrentDBClient(address, root_certificates=self.ca.read_text())


def _write(target: Target, append: Callable[[float], object], error: type[Exception]) -> Times:
    yield 0.0
    while target.writes.wait():
        with suppress(error):
            append(began := time.monotonic())
            yield began
        time.sleep(PAUSE_S)


def native_writer(target: Target) -> Times:
    with target.native() as db:
        store = db.store(target.store_id)
        yield from _write(
            target, lambda now: store.append("s", pyesdb.NewEvent("E", now)), pyesdb.PyesdbError
        )


def native_follower(target: Target) -> Times:
    with target.native() as db, db.store(target.store_id).follow() as follower:
        yield 0.0
        yield from (recorded.json() for recorded in follower)


def http_writer(target: Target) -> Times:
    def append(now: float) -> None:
        body = {"events": [{"type": "E", "data": now}]}
        client.post("/stream/events?stream=s", json=body).raise_for_status()

    with target.http() as client:
        client.get("/events").raise_for_status()
        yield from _write(target, append, httpx.HTTPError)


def http_follower(target: Target) -> Times:
    headers: dict[str, str] = {}
    with target.http() as client:
        while True:
            with suppress(httpx.HTTPError), client.stream("GET", "/follow", headers=headers) as sse:
                for message in messages(sse.raise_for_status()):
                    if message["event"] != "problem":
                        headers["last-event-id"] = message["id"]
                        yield message["data"].get("data", 0.0)
            time.sleep(PAUSE_S)


def kurrent_writer(target: Target) -> Times:
    def append(now: float) -> None:
        state = official().StreamState.ANY
        client.append_to_stream("s", current_version=state, events=[event(data=b"%f" % now)])

    with target.kurrent() as client:
        client.get_current_version("s")
        yield from _write(target, append, official().exceptions.KurrentDBClientError)


def kurrent_follower(target: Target) -> Times:
    position, error = None, official().exceptions.KurrentDBClientError
    with target.kurrent() as client:
        while True:
            with suppress(error), client.subscribe_to_all(commit_position=position) as subscription:
                yield 0.0
                for recorded in subscription:
                    position = recorded.commit_position
                    yield float(recorded.data)
            time.sleep(PAUSE_S)


class Client:
    """Runs one of these functions on a thread. After `stop` it ends when it is served again."""

    def __init__(self, times: Times) -> None:
        self._served: list[tuple[float, float]] = []
        self.stop = Event()
        self.thread = Thread(target=self._run, args=[times], daemon=True)
        self.thread.start()

    def _run(self, times: Times) -> None:
        with closing(times):
            for began in times:
                self._served.append((began, time.monotonic()))
                if self.stop.is_set():
                    return

    def served_at(self, since: float) -> float | None:
        """When the client first completed or received an append that began after `since`."""
        assert self.thread.is_alive()
        return next((ended for began, ended in list(self._served) if began >= since), None)
