"""Programs that append to many stores now and then, and note how long each store made them wait."""

import asyncio
import threading
import time
from collections.abc import Sequence
from itertools import count
from random import Random

import pyesdb
from pyesdb import HistoryChanged, NewEvent, OutcomeUnknown, Unavailable
from tests.support.chaos.history import Wait, Write

PREFIX = "tenant-"
STORES = 50
"""The limit for pauses of writes is promised for this number."""
EVERY_S = 2.0
"""The usual time between two appends to one store."""
AGAIN_S = 0.1
"""The same after an error."""
IDLE_S = 0.2
"""The `idle_close_after` of the stores that should close."""
_numbers = count()


class Tenants:
    """A task for each store. They add their appends to `writes`, until `stopped` is set."""

    def __init__(self, stores: int, writes: list[Write], stopped: threading.Event) -> None:
        self.stores = [f"{PREFIX}{number}" for number in range(stores)]
        self.closing = self.stores[::4] + self.stores[1:2]
        """The stores whose replicas close between two appends. By default, the last one has its own
        group, and the others share streams."""
        self.may_lose_events = False
        """Whether the faults may lose events. A client then finds that a history has changed."""
        self._writes = writes
        self._stopped = stopped
        self.waits: list[Wait] = []

    async def run(self, addresses: Sequence[str], random: Random) -> None:
        """Each address has a client, which uses a part of the stores."""

        async def use(address: str, stores: list[str]) -> None:
            async with pyesdb.open_async(address) as db, asyncio.TaskGroup() as tasks:
                for store in stores:
                    tasks.create_task(self._append(db, store, random))

        step = len(addresses)
        await asyncio.gather(*(use(one, self.stores[n::step]) for n, one in enumerate(addresses)))

    async def _append(self, db: pyesdb.AsyncDatabase, id_: str, random: Random) -> None:
        store = db.store(id_)
        since: float | None = None
        for number in _numbers:
            await asyncio.sleep(random.uniform(0, 2 * EVERY_S) if since is None else AGAIN_S)
            if self._stopped.is_set():
                break
            write = Write(store.id, "s", f"{store.id}-{number}", time.monotonic(), 0, "unknown")
            since = since or write.begin
            try:
                done = await store.append("s", NewEvent("Written", {"id": write.id}))
                assert done.version is not None
                assert done.position is not None
                write = write._replace(
                    outcome="stored", version=done.version, position=done.position
                )
                self.waits.append(Wait(store.id, since, time.monotonic()))
                since = None
            except Unavailable:
                write = write._replace(outcome="not stored")
            except OutcomeUnknown:
                pass
            except HistoryChanged:
                if not self.may_lose_events:
                    raise
                store = db.store(id_)
            finally:
                self._writes.append(write._replace(end=time.monotonic()))
        if since is not None:
            self.waits.append(Wait(store.id, since, time.monotonic()))
