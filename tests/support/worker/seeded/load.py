"""Appends seeded events to all stores, in the background."""

import threading
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Self

import pyesdb
from pyesdb import NewEvent
from tests.support.waiting import until

PLAIN = {"": 1.0}
TROUBLED = {"": 0.9, "fail": 0.05, "defer": 0.04, "slow": 0.005, "hang": 0.005}
"""How often the events have each plan; see `application`."""
LARGE_BYTES = 20_000
"""The feed leaves such an event to a poll."""
BURSTS_MAX, PAUSE_S = 100, 0.04
"""After this many bursts the load becomes a trickle, so that a long fault leaves little work."""


def new_event(type_: str = "A", plan: str = "", padding: int = 0) -> NewEvent:
    return NewEvent(type_, {"plan": plan, "secret": "kept", "padding": "x" * padding})


class Load:
    """Each burst appends to several stores at once, which makes the node delay its acks."""

    def __init__(self, stores: list[pyesdb.Store], random: Random, plans: dict[str, float]) -> None:
        self._stores, self._random, self._plans = stores, random, plans
        self._bursts = self._wanted = 0
        self._stopped = threading.Event()
        self._pool = ThreadPoolExecutor(9)

    def __enter__(self) -> Self:
        self._writing = self._pool.submit(self._write)
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        try:
            self._writing.result()
        finally:
            self._pool.shutdown()

    def wait(self, bursts: int) -> None:
        """Return after this many further bursts."""
        self._wanted = self._bursts + bursts
        until(lambda: self._bursts >= self._wanted or self._writing.done())
        if self._writing.done():
            self._writing.result()

    def _write(self) -> None:
        random = self._random
        while not self._stopped.wait(PAUSE_S if self._is_dense() else 10 * PAUSE_S):
            stores = random.sample(self._stores, min(len(self._stores), random.choice((1, 2, 6))))
            appends = [
                self._pool.submit(store.append, f"s-{random.randrange(3)}", self._batch())
                for store in stores
            ]
            for append in appends:
                append.result()
            self._bursts += 1

    def _is_dense(self) -> bool:
        return self._bursts < max(BURSTS_MAX, self._wanted)

    def _batch(self) -> list[NewEvent]:
        random, plans = self._random, self._plans
        return [
            new_event(
                random.choice("AAB"),
                random.choices(list(plans), list(plans.values()))[0],
                LARGE_BYTES if plans is not PLAIN and random.random() < 0.02 else 0,
            )
            for _ in range(random.choice((1, 1, 1, 3)))
        ]
