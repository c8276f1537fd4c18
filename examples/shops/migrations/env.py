"""Connects Alembic to the read model of with_fastapi.py."""

import asyncio

from alembic import context
from sqlalchemy import Connection
from with_fastapi import Base, engine


def migrate(connection: Connection) -> None:
    context.configure(
        connection,
        target_metadata=Base.metadata,
        include_name=lambda name, type_, parents: name != "pyesdb_checkpoint",
    )
    with context.begin_transaction():
        context.run_migrations()


async def main() -> None:
    async with engine.begin() as connection:
        if engine.name == "sqlite":  # so that readers and the projection do not block each other
            await connection.exec_driver_sql("PRAGMA journal_mode = WAL")
        await connection.run_sync(migrate)
    await engine.dispose()


asyncio.run(main())
