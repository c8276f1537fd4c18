"""Two releases of an application, the second of which has renamed an event type."""

from dataclasses import dataclass
from typing import Any

import pytest

from pyesdb import EventTypes, NewEvent
from pyesdb.api import requests
from pyesdb.api.for_workers import store_backend
from pyesdb.runtime.concurrency.blocking import result_of as awaited
from pyesdb.worker.consumers import polling, skips
from tests.support.worker.harness import Harness, result_of


@dataclass
class Issued:
    pass


@dataclass
class Paid:
    pass


def release(
    rig: Harness, *names: str, selected: Any = Issued, name: str = "mails", **options: Any
) -> Any:
    """A worker that knows these names of `Issued`."""
    types = EventTypes()
    for type_name in names:
        types.add(Issued, name=type_name)
    types.add(Paid)
    worker = rig.worker(types=types)
    worker.consumer(name, selected, **options)(rig.note)
    return worker


def append(store: Any, types: str, stream: str = "s") -> None:
    store.append(stream, [NewEvent(name) for name in types.split()])


def skip(rig: Harness, *store_ids: str) -> Any:
    """Let the old release pass position 2 of new stores, and return the new release."""
    for store_id in store_ids:
        append(rig.db.create_store(store_id), "Old New Old")
    result_of(release(rig, "Old").run_until_idle())
    return release(rig, "New", "Old")


def names(store: Any) -> list[str]:
    return [info.name for info in store.subscriptions()]


def store_losses(patch: pytest.MonkeyPatch) -> None:
    """Store the first skipped position instead of queueing, as before machine version 7."""
    settle, stored = skips.settle_skips, []

    async def store_loss(plan: Any, store: Any, row: Any, records: Any) -> None:
        backend = await awaited(store_backend(store))
        for record in records:
            pages = [p async for p in skips._find_skipped(plan, store, record.select, row.cursor)]
            if pages:
                command = requests.save_subscription(
                    f"{record.name}-loss",
                    record.select,
                    record.position,
                    exist_ok=False,
                    settings={},
                    custom={**record.custom, "first": pages[0][0]},
                )
                await awaited(backend.submit(command))
                stored.append(store.id)

    async def settle_with_new_losses(plan: Any, store: Any) -> bool:
        count = stored.count(store.id)
        return await settle(plan, store) or stored.count(store.id) > count

    patch.setattr(skips, "_queue_events", store_loss)
    patch.setattr(polling, "settle_skips", settle_with_new_losses)
