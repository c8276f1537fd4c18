"""A shop with async FastAPI: `alembic upgrade head`, then `uvicorn with_fastapi:app`."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Any, Literal
from uuid import UUID, uuid4, uuid5

from fastapi import Depends, FastAPI, Header, Request, Response
from fastapi.responses import JSONResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from pydantic import BaseModel
from sqlalchemy import delete
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import pyesdb
from pyesdb import DeliveredEvent, ExpectedVersion, NewEvent, RecordedEvent, StreamState, select
from pyesdb.projections import AsyncProjection
from pyesdb.worker import AsyncWorker

# -- open


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with pyesdb.open_async("shop-data") as db:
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
    return db.store(f"tenant-{tenant}")


Tenant = Annotated[pyesdb.AsyncStore, Depends(tenant_store)]


@app.post("/{tenant}", status_code=201)
async def sign_up(request: Request, tenant: str) -> None:
    await request.app.state.db.create_store(f"tenant-{tenant}", exist_ok=True)


# -- errors

STATUS = {
    pyesdb.NotFound: 404,
    pyesdb.ConflictError: 409,
    pyesdb.RequestError: 422,
    pyesdb.Unavailable: 503,
    pyesdb.OutcomeUnknown: 503,  # the client should retry with the same key
}


@app.exception_handler(pyesdb.PyesdbError)
async def refused(request: Request, error: pyesdb.PyesdbError) -> JSONResponse:
    if isinstance(error, pyesdb.WrongExpectedVersion) and "If-Match" in request.headers:
        return JSONResponse({"code": error.code, "detail": str(error)}, 412)
    if error.retryable:  # also for an event that a newer release wrote
        return JSONResponse({"code": error.code, "detail": str(error)}, 503, {"Retry-After": "1"})
    for kind, status in STATUS.items():
        if isinstance(error, kind):
            return JSONResponse({"code": error.code, "detail": str(error)}, status)
    raise error  # anything else is logged and answered with 500


# -- append


class Order(BaseModel):
    total: int


class Note(BaseModel):
    text: str
    seen: int  # the version of the order that the client has seen


Key = Annotated[UUID | None, Header(alias="Idempotency-Key")]


async def append(
    store: pyesdb.AsyncStore,
    stream: str,
    type: str,
    data: BaseModel,
    *,
    expected: ExpectedVersion,
    key: UUID | None,
) -> dict[str, Any]:
    key = key or uuid4()
    event = NewEvent(type, data.model_dump(), id=uuid5(key, type))
    result = await store.append(stream, event, expected=expected, command_id=key)
    return {"version": result.version, "position": result.position, "worker": os.getpid()}


@app.post("/{tenant}/orders/{number}", status_code=201)
async def place(store: Tenant, number: int, order: Order, key: Key = None) -> dict[str, Any]:
    expected = StreamState.NO_STREAM
    return await append(store, f"order-{number}", "OrderPlaced", order, expected=expected, key=key)


@app.post("/{tenant}/orders/{number}/notes", status_code=201)
async def note(store: Tenant, number: int, note: Note, key: Key = None) -> dict[str, Any]:
    return await append(store, f"order-{number}", "NoteTaken", note, expected=note.seen, key=key)


@app.get("/{tenant}/orders/{number}")
async def order(store: Tenant, number: int) -> dict[str, Any]:
    async with store.read(f"order-{number}") as events:
        history = [{"type": event.type, "data": event.json()} async for event in events]
        return {"version": events.version, "events": history}


# -- if-match

carts: pyesdb.Decider[list[str]] = pyesdb.Decider(
    initial=list, evolve=lambda items, event: [*items, event.json()["item"]]
)
IfMatch = Annotated[str | None, Header()]


@app.get("/{tenant}/carts/{number}")
async def cart(store: Tenant, number: int, response: Response) -> list[str]:
    current = await store.state(carts, f"cart-{number}")
    response.headers["ETag"] = current.etag
    return current.state


@app.post("/{tenant}/carts/{number}")
async def add_item(
    store: Tenant, number: int, item: str, response: Response, if_match: IfMatch = None
) -> list[str]:
    def decide(items: list[str]) -> NewEvent | None:
        return None if item in items else NewEvent("ItemAdded", {"item": item})

    handled = await store.handle(carts, f"cart-{number}", decide, expected=if_match)
    response.headers["ETag"] = handled.etag
    return handled.state


# -- background

worker = AsyncWorker(prefix="tenant-")
sent: list[tuple[str, str]] = []


@worker.consumer("mails", select.event_type("OrderPlaced"))
async def send_mail(store: pyesdb.AsyncStore, event: DeliveredEvent) -> None:
    sent.append((store.id, event.stream))  # possibly twice, with the same event.id


# -- read model


class Base(DeclarativeBase):
    pass


class Totals(Base):
    __tablename__ = "totals"
    tenant: Mapped[str] = mapped_column(primary_key=True)
    orders: Mapped[int]
    amount: Mapped[int]


engine = create_async_engine("sqlite+aiosqlite:///totals.db")  # or postgresql+asyncpg://...
sessions = async_sessionmaker(engine)
totals = AsyncProjection("totals", auto_rebuild=True)
worker.projection(totals, into=sessions)


async def load_totals(session: AsyncSession, store_id: str) -> Totals:
    return await session.get(Totals, store_id) or Totals(tenant=store_id, orders=0, amount=0)


@totals.on("OrderPlaced")
async def placed(session: AsyncSession, event: RecordedEvent) -> None:
    row = await load_totals(session, event.store)
    row.orders += 1
    row.amount += event.json()["total"]
    session.add(row)


@totals.reset
async def clear(session: AsyncSession, store_id: str) -> None:
    await session.execute(delete(Totals).where(Totals.tenant == store_id))


@app.get("/{tenant}/totals")
async def read_totals(store: Tenant) -> dict[str, int]:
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
    async with store.follow(select.event_type("OrderPlaced"), after=after) as follower:
        async for event in follower:
            yield ServerSentEvent(data=event.json(), event=event.type, id=str(event.cursor))
