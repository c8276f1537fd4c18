"""Django's own connection, on SQLite and PostgreSQL, so that handlers can use its models.

Django has one connection for each thread and alias. So the model holds one only from `open` to
`close`, or during one transaction of a worker. The transaction is an `atomic` block, in which
Django refuses a commit or a rollback. Inside the caller's own `atomic` block, it is a savepoint.
"""

import logging
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from importlib import import_module
from typing import Any
from weakref import WeakKeyDictionary

import pyesdb
from pyesdb.projections.drivers import postgres, sqlite
from pyesdb.projections.drivers.django_aliases import AliasWatch
from pyesdb.projections.drivers.django_threads import shared_cache_turn
from pyesdb.projections.drivers.library_model import LibraryModel
from pyesdb.projections.read_models.interface import SQLITE, Row, has_class, iter_causes
from pyesdb.projections.read_models.store_files import refuse_store_file

log = logging.getLogger(__name__)
_files = WeakKeyDictionary[Any, tuple[object, sqlite.FileIdentity]]()
"""For each of Django's connections: the driver's connection, and the file that it has opened."""
_TAKE_WRITE_LOCK = "UPDATE pyesdb_checkpoint SET owner = owner WHERE 0"
NEEDS_OWN_TRANSACTIONS = (
    "A projection needs its own transactions: call it outside transaction.atomic() and "
    "ATOMIC_REQUESTS. Test it with TransactionTestCase, or with pytest-django's transactional_db."
)


def is_django_connection(target: object) -> bool:
    """True for `django.db.connection`, and for an item of `django.db.connections`."""
    return has_class(target, "django", "ConnectionProxy", "BaseDatabaseWrapper")


class DjangoModel(LibraryModel):
    """A read model in one of Django's databases."""

    blocking = True

    def __init__(self, target: Any) -> None:
        super().__init__("Django", target.vendor)
        if self.dialect is SQLITE:  # check before Django connects
            refuse_store_file(str(target.settings_dict["NAME"]))
        self._alias: str = target.alias
        self._db: Any = import_module("django.db")
        self._transactions: Any = import_module("django.db.transaction")
        self._alias_watch = AliasWatch(self._alias)
        self._connection: Any = None
        self._transaction: ExitStack | None = None
        self._savepoint, self._has_committed = ExitStack(), False
        self._has_joined = False
        """Whether the model works inside the caller's transaction."""

    @property
    def tx(self) -> Any:
        """This thread's connection."""
        return self._connection

    async def open(self, *, reading: bool) -> None:
        """See `ReadModel.open`. The thread's connection may be from before a restart."""
        self._has_joined = False
        if (reading or self.may_join) and not self._transactions.get_autocommit(self._alias):
            await self._join_transaction()
            return
        try:
            await self.borrow_connection()
            await self.fetch("SELECT 1")
        except self._db.OperationalError, self._db.InterfaceError:
            self._db.connections[self._alias].close()
            await self.borrow_connection()

    async def _join_transaction(self) -> None:
        self._connection, self._has_joined = self._db.connections[self._alias], True
        if self.dialect is SQLITE:
            if self.may_join:  # after its first read, a transaction cannot wait for the lock
                with suppress(self._db.OperationalError):  # the table may be missing
                    await self.execute(_TAKE_WRITE_LOCK)
            self._path, kind = str((await self.fetch(sqlite.FILE))[2]), "SQLite"
        else:
            kind = (await self.fetch("SHOW transaction_isolation"))[0].upper()
        if not kind.startswith("READ "):
            self.wait_problem = (
                f"A {kind} transaction never sees the rows that are projected meanwhile. Wait "
                "outside atomic(). With ATOMIC_REQUESTS, mark the view with "
                "@transaction.non_atomic_requests."
            )

    async def borrow_connection(self) -> None:
        """See `ReadModel.borrow_connection`."""
        if not self._transactions.get_autocommit(self._alias):  # this connects
            raise pyesdb.RequestError(NEEDS_OWN_TRANSACTIONS)
        self._connection = connection = self._db.connections[self._alias]
        if self.dialect is SQLITE:
            self._path = str((await self.fetch(sqlite.FILE))[2])
            if _files.get(connection, [None])[0] is not connection.connection:
                _files[connection] = connection.connection, sqlite.FileIdentity(self._path)
            self._file_identity = _files[connection][1]

    async def return_connection(self) -> None:
        """See `ReadModel.return_connection`. Like the end of a request, it obeys CONN_MAX_AGE."""
        await self.close()
        self._db.reset_queries()
        self._db.close_old_connections()

    async def close(self) -> None:
        """See `ReadModel.close`."""
        if (connection := self._connection) is None:
            return
        is_usable = False
        try:
            await self.rollback()
            with suppress(self._db.Error):  # a lost connection has no lock any more
                if self._key is not None and not self._is_lost:
                    await self._unlock_session()
                is_usable = not (self._is_lost or self._file_identity.is_replaced())
        finally:
            if not (is_usable or self._has_joined):
                connection.close()
                if self._key is not None:
                    postgres.expect_release(self._key)
            self._unlock_file()
            self._connection = self._key = None
            if not self._has_joined:
                shared_cache_turn.end()

    @property
    def _is_lost(self) -> bool:
        driver = self._connection.connection
        return driver is None or bool(getattr(driver, "closed", False))

    async def find_lock_scope(self) -> str:
        """See `ReadModel.find_lock_scope`."""
        return self._path if self.dialect is SQLITE else str((await self.fetch(postgres.SCHEMA))[0])

    async def begin(self, stopped: Callable[[], bool], *, reading: bool = False) -> bool:
        """See `ReadModel.begin`."""
        self.check_file()
        if self._key is not None and self._is_lost:  # Django would reconnect without the lock
            raise self._db.OperationalError("The connection with the projector's lock was lost.")
        return await self._repeat_while_busy(
            partial(self._try_begin, reading=reading), stopped, is_commit=False
        )

    async def _try_begin(self, *, reading: bool) -> None:
        self._transaction = stack = ExitStack()
        try:
            if not reading:
                stack.enter_context(self._alias_watch.watching())
            if self._has_joined:
                stack.enter_context(self._transactions.atomic(self._alias))
                return
            if self.dialect is SQLITE and reading:  # `atomic` may be set to take the write lock
                await self.execute("BEGIN")
                stack.callback(self._connection.connection.rollback)
                return
            stack.enter_context(self._transactions.atomic(self._alias))
            self._has_committed = False
            self._transactions.on_commit(self._on_commit, self._alias)
            if self.dialect is SQLITE:  # a reader may fail to upgrade its lock
                await self.execute("ROLLBACK")
                await self.execute("BEGIN IMMEDIATE")
            stack.enter_context(self._connection.execute_wrapper(self._on_statement))
        except self._db.OperationalError:
            await self.rollback()
            raise

    async def commit(self, stopped: Callable[[], bool]) -> bool:
        """See `ReadModel.commit`. Unlike Django's commit, SQLite's statement can be retried."""
        sends_statement = self.dialect is SQLITE and not self._has_joined
        if sends_statement and not await self._repeat_while_busy(
            partial(self.execute, "COMMIT"), stopped, is_commit=True
        ):
            await self.rollback()
            return False
        transaction, self._transaction = self._transaction, None
        try:
            if transaction is not None:
                transaction.close()
        except Exception:
            if not self._has_committed:
                raise
            log.exception("An on_commit callback has failed, so Django has dropped the later ones.")
        return True

    def _on_commit(self) -> None:
        self._has_committed = True

    async def rollback(self) -> None:
        """See `ReadModel.rollback`."""
        transaction, self._transaction = self._transaction, None
        if transaction is not None:
            for block in self._savepoint, transaction:
                with suppress(self._db.Error):  # Django closes a connection that it cannot use
                    _abort(block)

    @contextmanager
    def guard_handlers(self, tables: set[str], *, is_repeated: bool) -> Generator[None]:
        """See `ReadModel.guard_handlers`. A rebuild must not send every mail again."""
        count = len(self._connection.run_on_commit)  # Django has no call that cancels a callback
        self._alias_watch.tables = tables
        try:
            yield
        finally:
            self._alias_watch.tables = None
        if is_repeated:
            del self._connection.run_on_commit[count:]

    async def begin_savepoint(self) -> None:
        """See `ReadModel.begin_savepoint`. Django's own also drops the `on_commit` callbacks."""
        self._savepoint.enter_context(self._transactions.atomic(self._alias))

    async def end_savepoint(self, *, undo: bool) -> None:
        """See `ReadModel.end_savepoint`."""
        _abort(self._savepoint) if undo else self._savepoint.close()
        if problem := self.transaction_problem():
            raise pyesdb.RequestError(problem)

    async def execute(self, statement: str, **values: object) -> int:
        """See `ReadModel.execute`."""
        with self._connection.cursor() as cursor:
            cursor.execute(*_to_django(statement, values))
            return int(cursor.rowcount)

    async def fetch_all(self, statement: str, **values: object) -> Sequence[Row]:
        """See `ReadModel.fetch_all`."""
        with self._connection.cursor() as cursor:
            cursor.execute(*_to_django(statement, values))
            return cursor.fetchall()

    def _on_statement(self, execute: Callable[..., object], statement: Any, *rest: object) -> Any:
        self._observe(str(statement))
        return execute(statement, *rest)

    def connection_error(self, error: BaseException | None) -> BaseException | None:
        """See `ReadModel.connection_error`."""
        if not self._is_lost:
            return None
        causes = (cause for cause in iter_causes(error) if isinstance(cause, self._db.Error))
        return next(causes, None) or self._db.OperationalError("the connection was lost")

    def transaction_problem(self) -> str:
        """Detect a plain COMMIT, and an error that the handler has caught."""
        if self._is_lost or self._transactions.get_rollback(self._alias):
            return postgres.HINT
        driver = self._connection.connection
        if self.dialect is SQLITE:
            return "" if driver.in_transaction else postgres.HINT
        return "" if driver.info.transaction_status == postgres.IN_TRANSACTION else postgres.HINT


def _abort(block: ExitStack) -> None:
    """Leave an `atomic` block as an error would, so that Django rolls it back."""
    block.__exit__(Exception, Exception(), None)


def _to_django(statement: str, values: dict[str, object]) -> tuple[str, dict[str, object] | None]:
    return (postgres.to_psycopg(statement), values) if values else (statement, None)
