"""A shop with async FastAPI. docs/howto/fastapi.md says how to run it."""

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated, Any, Literal
from uuid import UUID

from fastapi import Depends, FastAPI, Header, HTTPException, Request, Response
from fastapi.responses import JSONResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import pyesdb
from pyesdb import Decider, EventTypes, TypedEvent, select
from pyesdb.projections import AsyncProjection
from pyesdb.worker import AsyncWorker

# -- events


@dataclass
class OrderPlaced:
    total: int


@dataclass
class NoteTaken:
    text: str


types = EventTypes()
types.add(OrderPlaced, name="OrderPlaced")
types.add(NoteTaken, name="NoteTaken")


@dataclass(frozen=True)
class Order:
    total: int | None = None
    notes: tuple[str, ...] = ()


def evolve(order: Order, event: object) -> Order:
    match event:
        case OrderPlaced(total):
            return Order(total)
        case NoteTaken(text):
            return Order(order.total, (*order.notes, text))
    return order


orders = Decider(initial=Order, evolve=evolve)


# -- open

engine = create_async_engine(
    os.environ.get("READ_MODEL_URL", "sqlite+aiosqlite:///totals.db"), pool_pre_ping=True
)
sessions = async_sessionmaker(engine)
worker = AsyncWorker(prefix="shop-", types=types)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with pyesdb.open_async(types=types) as db:
        app.state.db = db
        working = asyncio.create_task(worker.run(db))
        yield
        worker.stop()
        await working
    await engine.dispose()


app = FastAPI(lifespan=lifespan)


# -- tenants


async def tenant_store(request: Request, tenant: str) -> pyesdb.AsyncStore:
    db: pyesdb.AsyncDatabase = request.app.state.db
    store = db.store(f"shop-{tenant}")
    await store.info()  # raises StoreNotFound, also for a route that only reads rows
    return store


Tenant = Annotated[pyesdb.AsyncStore, Depends(tenant_store)]


@app.post("/{tenant}", status_code=201)
async def sign_up(request: Request, tenant: str) -> None:
    await request.app.state.db.create_store(f"shop-{tenant}", exist_ok=True)


# -- errors

STATUS = {
    pyesdb.NotFound: 404,
    pyesdb.StoreRemoved: 503,  # the tenant was set back or removed during the request
    pyesdb.ConflictError: 409,
    pyesdb.RequestError: 422,
    pyesdb.Unavailable: 503,
    pyesdb.OutcomeUnknown: 503,  # the client should retry with the same key
}


@app.exception_handler(pyesdb.PyesdbError)
async def refused(request: Request, error: pyesdb.PyesdbError) -> JSONResponse:
    logging.getLogger(__name__).info("%s: %s", request.url.path, error)
    body = {"code": error.code}  # the message is for developers, and may name your servers
    if isinstance(error, pyesdb.WrongExpectedVersion) and "If-Match" in request.headers:
        return JSONResponse(body, 412)
    if error.retryable:  # also for an event that a newer release wrote
        return JSONResponse(body, 503, {"Retry-After": "1"})
    for kind, status in STATUS.items():
        if isinstance(error, kind):
            return JSONResponse(body, status)
    raise error  # anything else is logged and answered with 500


# -- commands

Key = Annotated[UUID | None, Header(alias="Idempotency-Key")]


@app.post("/{tenant}/orders/{number}", status_code=201)
async def place(store: Tenant, number: int, placed: OrderPlaced, key: Key = None) -> dict[str, Any]:
    def decide(order: Order) -> OrderPlaced:
        if order.total is not None:
            raise HTTPException(409, "The order already exists.")
        return placed

    handled = await store.handle(orders, f"order-{number}", decide, command_id=key)
    return {"position": handled.result.position, "worker": os.getpid()}


# -- if-match

IfMatch = Annotated[str | None, Header()]


def require_placed(order: Order) -> Order:
    if order.total is None:
        raise HTTPException(404, "There is no such order.")
    return order


@app.get("/{tenant}/orders/{number}")
async def read_order(store: Tenant, number: int, response: Response) -> Order:
    current = await store.state(orders, f"order-{number}")
    response.headers["ETag"] = current.etag
    return require_placed(current.state)


@app.post("/{tenant}/orders/{number}/notes")
async def take_note(
    store: Tenant, number: int, note: NoteTaken, response: Response, if_match: IfMatch = None
) -> Order:
    def decide(order: Order) -> NoteTaken:
        require_placed(order)
        return note

    handled = await store.handle(orders, f"order-{number}", decide, expected=if_match)
    response.headers["ETag"] = handled.etag
    return handled.state


# -- background

sent: list[tuple[str, str]] = []


@worker.consumer("mails", OrderPlaced)
async def send_mail(store: pyesdb.AsyncStore, event: TypedEvent[OrderPlaced]) -> None:
    sent.append((store.id, event.stream))  # possibly twice, with the same event.id


# -- read model


class Base(DeclarativeBase):
    pass


class Totals(Base):
    __tablename__ = "totals"
    tenant: Mapped[str] = mapped_column(primary_key=True)
    orders: Mapped[int]
    amount: Mapped[int]


totals = AsyncProjection("totals")
totals.owns(Totals, store="tenant")
worker.projection(totals, into=sessions)


async def load_totals(session: AsyncSession, store_id: str) -> Totals:
    return await session.get(Totals, store_id) or Totals(tenant=store_id, orders=0, amount=0)


@totals.on(OrderPlaced)
async def placed(session: AsyncSession, event: TypedEvent[OrderPlaced]) -> None:
    row = await load_totals(session, event.store)
    row.orders += 1
    row.amount += event.body.total
    session.add(row)


@app.get("/{tenant}/totals")
async def read_totals(store: Tenant, position: int | None = None) -> dict[str, int]:
    await totals.wait_for(store, sessions, position, timeout=20)
    async with sessions() as session:
        row = await load_totals(session, store.id)
    return {"orders": row.orders, "amount": row.amount}


# -- feed


Start = pyesdb.Cursor | Literal["end"]


def resume(last_event_id: Annotated[str | None, Header()] = None) -> Start:
    return pyesdb.Cursor.parse(last_event_id) if last_event_id else "end"


@app.get("/{tenant}/feed", response_class=EventSourceResponse)
async def feed(
    store: Tenant, after: Annotated[Start, Depends(resume)]
) -> AsyncIterator[ServerSentEvent]:
    try:
        async with store.follow(select.event_type(OrderPlaced), after=after) as follower:
            async for event in follower:
                yield ServerSentEvent(data=event.json(), event=event.type, id=str(event.cursor))
    except pyesdb.HistoryChanged, pyesdb.StoreRemoved:
        yield ServerSentEvent(data={}, event="reload", id="")  # "" clears the last id
