"""Senders that repeat their events in overlapping batches, as CloudEvents and as KurrentDB's."""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from random import Random, SystemRandom
from threading import Event
from typing import Any
from uuid import UUID

import httpx

import pyesdb
from tests.support.kurrent.server import event, official
from tests.support.options import chosen
from tests.support.waiting import until

CALLS = "Append", "BatchAppend", "AppendSession", "AppendRecords"
BATCH = {"content-type": "application/cloudevents-batch+json"}


def append_numbers(
    client: Any, call: str, numbers: Sequence[int], expected: Any = None, **fields: Any
) -> int:
    """Append an event for each number, which is its id and its data, to the stream "kurrent"."""
    kurrent, stream = official(), "kurrent"
    state = kurrent.StreamState.ANY if expected is None else expected
    contents = [{"type": "E", "data": b"%d" % n, "id": UUID(int=n + 1), **fields} for n in numbers]
    events = [event(**content) for content in contents]
    if call == "Append":  # the client itself sends only single events through this method
        access = client._call_metadata, client._call_credentials
        return client.streams.append(stream, state, events, 30, *access)
    if call == "BatchAppend":
        return client.append_to_stream(stream, current_version=state, events=events, timeout=30)
    if call == "AppendSession":
        return client.multi_append_to_stream(kurrent.NewEvents(stream, events, state), timeout=30)
    records = [kurrent.NewRecord(stream, **content) for content in contents]
    checks = [] if expected is None else [kurrent.StreamStateCheck(stream, expected)]
    return client.append_records(records, checks, timeout=30).commit_position


def post_numbers(client: httpx.Client, numbers: Sequence[int], trace: int = 0) -> httpx.Response:
    """Post a CloudEvent for each number to the stream "cloudevents"."""
    common = {"specversion": "1.0", "source": "/till", "type": "E", "subject": "cloudevents"}
    batch = [{**common, "id": str(n), "data": n, "trace": trace} for n in numbers]
    return client.post("/events", json=batch, headers=BATCH)


class Senders:
    """Two threads for each protocol send the same events, each batch through a random client."""

    def __init__(self, http: Sequence[httpx.Client], kurrent: Sequence[Callable[[], Any]]) -> None:
        seed = chosen.seed or SystemRandom().randrange(10**6)
        print(f"repeat the choices with --seed={seed}")
        self._http, self._kurrent, self._stop = http, kurrent, Event()
        self._acked: dict[str, list[int]] = {"cloudevents": [], "kurrent": []}
        self._pool = ThreadPoolExecutor(4)
        self._runs = [
            self._pool.submit(self._run, stream, Random(f"{seed} {index}"))
            for index, stream in enumerate([*self._acked] * 2)
        ]

    def _run(self, stream: str, random: Random) -> None:
        acked, errors = self._acked[stream], official().exceptions
        clients: dict[int, Any] = {}
        with ExitStack() as stack:
            while not self._stop.is_set():
                first = max(0, max(acked, default=0) + random.randint(-3, 2))
                numbers = random.sample(range(first, first + 4), random.randint(1, 4))
                node, trace = random.randrange(len(self._http)), random.randrange(1000)
                try:
                    if stream == "cloudevents":
                        response = post_numbers(self._http[node], numbers, trace)
                        assert response.status_code in (200, 503, 504), response.text
                        response.raise_for_status()
                    else:
                        if node not in clients:
                            clients[node] = stack.enter_context(self._kurrent[node]())
                        call, metadata = random.choice(CALLS), b'{"trace": "%d"}' % trace
                        append_numbers(clients[node], call, numbers, metadata=metadata)
                except httpx.HTTPError, errors.KurrentDBClientError:
                    time.sleep(0.01)
                else:
                    acked += numbers

    def wait_for_progress(self) -> None:
        """Wait until each protocol has had 60 more events acknowledged."""
        goals = [(acked, len(acked) + 60) for acked in self._acked.values()]

        def is_reached() -> bool:
            for run in self._runs:
                if run.done():
                    run.result()
            return all(len(acked) >= goal for acked, goal in goals)

        until(is_reached)

    def close(self) -> None:
        self._stop.set()
        self._pool.shutdown()
        for run in self._runs:
            run.result()

    def check(self, store: pyesdb.Store) -> None:
        """No event is stored twice, and none that was acknowledged is missing."""
        self.close()
        for stream, acked in self._acked.items():
            numbers = [int(e.data) for e in store.read(stream, consistency="linearizable")]
            assert len(numbers) == len(set(numbers))
            assert set(acked) <= set(numbers)
            assert len(acked) > len(set(acked)), "no repetition was acknowledged"
        assert store.verify().problems == ()
