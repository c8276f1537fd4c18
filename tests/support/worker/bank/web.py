"""The bank's web application. It handles no error, so each one fails a request."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from fastapi import FastAPI

import pyesdb
from tests.support.worker.bank.events import (
    RELEASE,
    DepositedCents,
    DepositedEuros,
    Withdrawn,
    types,
)
from tests.support.worker.bank.work import Account, accounts, add_booking, sessions

balances = pyesdb.Decider(initial=int, evolve=add_booking, complete=True)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
    async with pyesdb.open_async(types=types) as app.state.db:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/health/ready")
async def ready() -> None:
    pass


async def book(store_id: str, stream: str, event: object) -> dict[str, int]:
    handled = await app.state.db.store(store_id).handle(balances, stream, lambda _: event)
    return {"cents": handled.state, "position": handled.result.position}


@app.post("/{store_id}/{stream}/deposits")
async def deposit(store_id: str, stream: str, euros: int) -> dict[str, int]:
    event = DepositedCents(100 * euros) if RELEASE >= 3 else DepositedEuros(euros)
    return await book(store_id, stream, event)


if RELEASE >= 3:

    @app.post("/{store_id}/{stream}/withdrawals")
    async def withdraw(store_id: str, stream: str, euros: int) -> dict[str, int]:
        return await book(store_id, stream, Withdrawn(100 * euros))


@app.get("/{store_id}/{stream}")
async def read_own_write(store_id: str, stream: str, position: int) -> dict[str, int]:
    await accounts.wait_for(app.state.db.store(store_id), sessions, position, timeout=60)
    async with sessions() as session:
        return {"cents": (await session.get_one(Account, (store_id, stream))).cents}
