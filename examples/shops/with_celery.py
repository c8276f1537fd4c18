"""A shop whose events become Celery tasks, and whose tasks append events."""

import functools
import os
from typing import Any
from uuid import UUID, uuid5

from celery import Celery, Task

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.worker import Worker

# -- open


@functools.cache
def database() -> pyesdb.Database:
    return pyesdb.open("shop-data")


os.register_at_fork(after_in_child=database.cache_clear)

app = Celery("shop", broker="filesystem://", backend="file://results")
app.conf.update(
    broker_transport_options={
        "data_folder_in": "queue",
        "data_folder_out": "queue",
        "control_folder": "control",
    },
    task_acks_late=True,
    task_reject_on_worker_lost=True,
)


# -- task


@app.task(
    bind=True,
    name="shop.ship",
    autoretry_for=(pyesdb.WrongExpectedVersion, pyesdb.Unavailable, pyesdb.OutcomeUnknown),
    retry_backoff=True,
    max_retries=20,
)
def ship(self: "Task[Any, Any]", tenant: str, order: str) -> dict[str, Any]:
    store = database().store(tenant)
    history = store.read(order).to_list()
    own = uuid5(UUID(self.request.id), "OrderShipped")
    if any(event.id == own or event.type == "OrderCancelled" for event in history):
        return {"worker": os.getpid(), "shipped": False}
    shipped = NewEvent("OrderShipped", {"total": history[0].json()["total"]}, id=own)
    store.append(order, shipped, expected=history[-1].version)
    return {"worker": os.getpid(), "shipped": True}


# -- hand over

worker = Worker("shop-data", prefix="tenant-")


@worker.consumer("shipping", select.event_type("OrderPlaced"))
def hand_over(store: pyesdb.Store, event: pyesdb.DeliveredEvent) -> None:
    ship.apply_async((store.id, event.stream), task_id=str(event.id))
