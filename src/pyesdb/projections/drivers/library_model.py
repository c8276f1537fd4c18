"""The common base of the read models for SQLAlchemy and Django, on SQLite or PostgreSQL."""

import pyesdb
from pyesdb.projections.drivers import postgres, sqlite
from pyesdb.projections.drivers.statement_tables import find_written
from pyesdb.projections.read_models import locks, timeouts
from pyesdb.projections.read_models.interface import POSTGRES, SQLITE, StatementTrace, Write
from pyesdb.projections.read_models.marker import WRITTEN_TABLES


class LibraryModel(sqlite.FileModel):
    """Adds PostgreSQL's lock and written tables, because a library may use either database."""

    def __init__(self, library: str, database: str) -> None:
        if database not in {"sqlite", "postgresql"}:
            raise pyesdb.RequestError(
                f"A read model with {library} must be SQLite or PostgreSQL, not {database}."
            )
        super().__init__()
        self.dialect = SQLITE if database == "sqlite" else POSTGRES
        self._key: int | None = None
        self._keepalives: dict[str, object] = {}
        """The settings of a PostgreSQL connection before it took the lock."""
        self._trace: StatementTrace | None = None

    def set_trace(self, trace: StatementTrace | None) -> None:
        """See `ReadModel.set_trace`."""
        self._trace = trace

    def _observe(self, statement: str) -> None:
        """The subclass passes each statement of a transaction."""
        if self._trace is not None:
            self._trace.add(statement)
        if self.dialect is SQLITE:
            self._written_tables.update(find_written(statement))

    async def lock(self, name: str, store: str) -> bool:
        """See `ReadModel.lock`."""
        if self.dialect is SQLITE:
            return await super().lock(name, store)
        return await self._lock_session(locks.lock_key(await self.find_lock_scope(), name, store))

    async def _lock_session(self, key: int) -> bool:
        is_taken = await postgres.try_lock(self.fetch, key, blocking=self.blocking)
        self._key = key if is_taken else None
        self._keepalives = await postgres.set_keepalives(self.fetch) if is_taken else {}
        return is_taken

    async def _unlock_session(self) -> None:
        await self.fetch(postgres.UNLOCK, key=self._key)
        if self._keepalives:
            await self.fetch(timeouts.RESTORE_KEEPALIVES, **self._keepalives)

    async def list_writes(self) -> set[Write]:
        """See `ReadModel.list_writes`."""
        if self.dialect is SQLITE:
            return self._written_tables
        return {(row[0], row[1]) for row in await self.fetch_all(WRITTEN_TABLES)}
