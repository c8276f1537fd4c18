"""A shop with Litestar: `uvicorn with_litestar:app`."""

import asyncio
import logging
import os
import sqlite3
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
from litestar import Litestar, Request, Response, get, post
from litestar.datastructures import State
from litestar.di import NamedDependency, Provide
from litestar.params import FromPath, FromQuery, HeaderParameter, JSONBody
from litestar.response import ServerSentEvent, ServerSentEventMessage

import pyesdb
from pyesdb import Decider, EventTypes, TypedEvent, select
from pyesdb.projections import AsyncProjection
from pyesdb.worker import AsyncWorker

# -- events


class OrderPlaced(msgspec.Struct, frozen=True):
    total: int


class NoteTaken(msgspec.Struct, frozen=True):
    text: str


class OrderCancelled(msgspec.Struct, frozen=True):
    reason: str


types = EventTypes()
for event_type in (OrderPlaced, NoteTaken, OrderCancelled):
    types.add(event_type, name=event_type.__name__)


# -- open


@asynccontextmanager
async def database(app: Litestar) -> AsyncIterator[None]:
    async with pyesdb.open_async("shop-data", types=types) as db:
        app.state.db = db
        working = asyncio.create_task(worker.run(db))
        yield
        worker.stop()
        await working


async def provide_store(state: State, tenant: FromPath[str]) -> pyesdb.AsyncStore:
    db: pyesdb.AsyncDatabase = state.db
    return db.store(f"tenant-{tenant}")


# -- decider


class Order(msgspec.Struct, frozen=True):
    total: int | None = None
    cancelled: bool = False


def evolve(order: Order, event: object) -> Order:
    match event:
        case OrderPlaced(total=total):
            return Order(total)
        case OrderCancelled():
            return Order(order.total, cancelled=True)
    return order


orders = Decider(initial=Order, evolve=evolve)


class Refused(Exception):
    pass


def place(placed: OrderPlaced) -> Callable[[Order], OrderPlaced]:
    def decide(order: Order) -> OrderPlaced:
        if order.total is not None:
            raise Refused("the order already exists")
        return placed

    return decide


def cancel(cancelled: OrderCancelled) -> Callable[[Order], OrderCancelled | None]:
    def decide(order: Order) -> OrderCancelled | None:
        if order.total is None:
            raise Refused("the order does not exist")
        return None if order.cancelled else cancelled

    return decide


# -- routes

Tenant = NamedDependency[pyesdb.AsyncStore]
Key = Annotated[UUID | None, HeaderParameter(name="Idempotency-Key")]


@post("/{tenant:str}")
async def sign_up(state: State, tenant: FromPath[str]) -> None:
    await state.db.create_store(f"tenant-{tenant}", exist_ok=True)


@post("/{tenant:str}/orders/{number:int}")
async def place_order(
    store: Tenant, number: FromPath[int], data: JSONBody[OrderPlaced], key: Key = None
) -> dict[str, Any]:
    done = await store.handle(orders, f"order-{number}", place(data), command_id=key)
    return {"version": done.version, "order": done.state, "worker": os.getpid()}


@post("/{tenant:str}/orders/{number:int}/cancel")
async def cancel_order(
    store: Tenant, number: FromPath[int], data: JSONBody[OrderCancelled], key: Key = None
) -> dict[str, Any]:
    done = await store.handle(orders, f"order-{number}", cancel(data), command_id=key)
    return {"version": done.version, "order": done.state}


@post("/{tenant:str}/orders/{number:int}/notes")
async def take_note(
    store: Tenant,
    number: FromPath[int],
    data: JSONBody[NoteTaken],
    seen: FromQuery[int],
    key: Key = None,
) -> dict[str, Any]:
    done = await store.append(f"order-{number}", data, expected=seen, command_id=key)
    return {"version": done.version}


@get("/{tenant:str}/orders/{number:int}")
async def read_order(store: Tenant, number: FromPath[int]) -> dict[str, Any]:
    async with store.read(f"order-{number}") as events:
        history = [{"type": event.type, "data": event.body} async for event in events]
        return {"version": events.version, "events": history}


# -- background

worker = AsyncWorker(prefix="tenant-", types=types)
totals = AsyncProjection("totals")
totals.owns("totals", store="tenant")
worker.projection(totals, into="totals.db")
sent: list[tuple[str, str, int]] = []


@worker.consumer("mails", OrderPlaced)
async def send_mail(store: pyesdb.AsyncStore, event: TypedEvent[OrderPlaced]) -> None:
    sent.append((store.id, event.stream, event.body.total))  # possibly twice


@totals.setup
def table(tx: sqlite3.Connection) -> None:
    tx.execute("CREATE TABLE IF NOT EXISTS totals (tenant TEXT, stream TEXT, total INT)")


@totals.on(OrderPlaced)
def placed(tx: sqlite3.Connection, event: TypedEvent[OrderPlaced]) -> None:
    tx.execute("INSERT INTO totals VALUES (?, ?, ?)", (event.store, event.stream, event.body.total))


# -- feed


@get("/{tenant:str}/feed")
async def feed(
    store: Tenant,
    last: Annotated[str | None, HeaderParameter(name="Last-Event-ID")] = None,
) -> ServerSentEvent:
    after: pyesdb.Cursor | Literal["end"] = pyesdb.Cursor.parse(last) if last else "end"
    reload = ServerSentEventMessage(data="{}", event="reload", id="")  # "" clears the last id
    try:
        follower = await store.follow(select.event_type(OrderPlaced), after=after).__aenter__()
    except pyesdb.HistoryChanged:
        return ServerSentEvent([reload])

    async def messages() -> AsyncIterator[ServerSentEventMessage]:
        with suppress(pyesdb.StoreRemoved):
            async with follower:
                async for event in follower:
                    yield ServerSentEventMessage(
                        data=event.data.decode(), event=event.type, id=str(event.cursor)
                    )
        yield reload

    return ServerSentEvent(messages())


# -- application

STATUS = {
    pyesdb.NotFound: 404,
    pyesdb.ConflictError: 409,
    pyesdb.RequestError: 422,
    pyesdb.Unavailable: 503,
    pyesdb.OutcomeUnknown: 503,  # the client should retry with the same key
}


def answer_error(
    request: Request[Any, Any, Any], error: pyesdb.PyesdbError
) -> Response[dict[str, str]]:
    for kind, status in STATUS.items():
        if isinstance(error, kind):
            logging.getLogger(__name__).info("%s: %s", request.url.path, error)
            body = {"code": error.code}  # the message may name your servers
            # An event that a newer release wrote is retryable, too.
            return Response(body, status_code=503 if error.retryable else status)
    logging.getLogger(__name__).error("the store failed", exc_info=error)
    return Response({"code": error.code, "detail": "Internal Server Error"}, status_code=500)


def answer_refused(request: Request[Any, Any, Any], error: Refused) -> Response[dict[str, str]]:
    return Response({"code": "refused", "detail": str(error)}, status_code=409)


app = Litestar(
    [sign_up, place_order, cancel_order, take_note, read_order, feed],
    lifespan=[database],
    dependencies={"store": Provide(provide_store)},
    exception_handlers={pyesdb.PyesdbError: answer_error, Refused: answer_refused},
)
