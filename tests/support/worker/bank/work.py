"""The bank's read model and its worker."""

import os
from typing import Any

from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from pyesdb import AsyncStore, TypedEvent, select
from pyesdb.projections import AsyncProjection
from pyesdb.worker import AsyncWorker
from tests.support.worker.bank.events import HANDLED, RELEASE, Withdrawn, types


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    store: Mapped[str] = mapped_column(primary_key=True)
    stream: Mapped[str] = mapped_column(primary_key=True)
    cents: Mapped[int]
    if RELEASE >= 2:
        bookings: Mapped[int] = mapped_column(server_default="0")


def add_booking(cents: int, event: Any) -> int:
    return cents - event.cents if isinstance(event, Withdrawn) else cents + event.cents


sessions = async_sessionmaker(create_async_engine(os.environ["BANK_READ_MODEL"]))
accounts = AsyncProjection("accounts", version=min(RELEASE, 2), auto_rebuild=False)
accounts.owns(Account, store="store")


@accounts.on(*HANDLED)
async def book(session: AsyncSession, event: TypedEvent[Any]) -> None:
    account = await session.get(Account, (event.store, event.stream))
    if account is None:
        session.add(account := Account(store=event.store, stream=event.stream, cents=0))
    account.cents = add_booking(account.cents, event.body)
    if RELEASE >= 2:
        account.bookings = (account.bookings or 0) + 1


worker = AsyncWorker(prefix="bank-", types=types)
worker.projection(accounts, into=sessions)


@worker.consumer(
    "receipts" if RELEASE == 1 else "receipts-2",
    select.event_type(*HANDLED),
    replaces=[] if RELEASE == 1 else ["receipts"],
    max_retries=0,
)
async def send_receipt(store: AsyncStore, event: TypedEvent[Any]) -> None:
    with open("receipts", "a", encoding="utf-8") as file:  # noqa: ASYNC230
        file.write(f"{store.id} {event.position} {add_booking(0, event.body)}\n")
