"""The common base of the read models for SQLAlchemy and Django, on SQLite or PostgreSQL."""

from collections.abc import Awaitable, Callable

import pyesdb
from pyesdb.projections.drivers import postgres, sqlite
from pyesdb.projections.read_models import locks, timeouts
from pyesdb.projections.read_models.interface import (
    POSTGRES,
    SQLITE,
    ReadModel,
    pause,
    unwrap_error,
)
from pyesdb.projections.read_models.marker import WRITTEN_TABLES


class LibraryModel(ReadModel):
    """The projector's lock, the written tables, and the waits for SQLite."""

    def __init__(self, library: str, database: str) -> None:
        if database not in {"sqlite", "postgresql"}:
            raise pyesdb.RequestError(
                f"A read model with {library} must be SQLite or PostgreSQL, not {database}."
            )
        self.dialect = SQLITE if database == "sqlite" else POSTGRES
        self._lock: locks.FileLock | None = None
        self._key: int | None = None
        self._keepalives: dict[str, object] = {}
        """The settings of a PostgreSQL connection before it took the lock."""
        self._path, self._file_identity = "", sqlite.FileIdentity()
        self._written_tables: set[str] = set()
        """In SQLite, the subclass reads these names from the statements."""
        self._reader_warning = sqlite.ReaderWarning()

    async def lock(self, name: str, store: str) -> bool:
        """See `ReadModel.lock`. A database in memory needs no lock."""
        scope = await self.find_lock_scope()
        if self.dialect is POSTGRES:
            return await self._lock_session(locks.lock_key(scope, name, store))
        self._lock = locks.FileLock(scope, locks.lock_key(name, store)) if scope else None
        return self._lock is None or self._lock.take()

    async def _lock_session(self, key: int) -> bool:
        is_taken = await postgres.try_lock(self.fetch, key, blocking=self.blocking)
        self._key = key if is_taken else None
        self._keepalives = await postgres.set_keepalives(self.fetch) if is_taken else {}
        return is_taken

    async def _unlock_session(self) -> None:
        await self.fetch(postgres.UNLOCK, key=self._key)
        if self._keepalives:
            await self.fetch(timeouts.RESTORE_KEEPALIVES, **self._keepalives)

    def _unlock_file(self) -> None:
        if self._lock is not None:
            self._lock.free()
            self._lock = None

    async def _repeat_while_busy(
        self, step: Callable[[], Awaitable[object]], stopped: Callable[[], bool], *, is_commit: bool
    ) -> bool:
        """Retry a step while other connections to SQLite block it. Returns False after a stop."""
        while True:
            try:
                await step()
            except Exception as error:
                if not sqlite.is_busy(unwrap_error(error)):
                    raise
                if stopped():
                    return False
                if is_commit:
                    self._reader_warning.warn_once()
                await pause(blocking=self.blocking)
            else:
                return True

    def check_file(self) -> None:
        """See `ReadModel.check_file`."""
        self._file_identity.check()

    def forget_writes(self) -> None:
        """See `ReadModel.forget_writes`."""
        self._written_tables.clear()

    async def list_writes(self) -> set[str]:
        """See `ReadModel.list_writes`."""
        if self.dialect is SQLITE:
            return self._written_tables
        return {name for (name,) in await self.fetch_all(WRITTEN_TABLES)}
