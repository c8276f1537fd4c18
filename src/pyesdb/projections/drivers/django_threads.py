"""Manages Django's connections on a worker's threads, as Django does around a request.

Nothing here imports Django, or does anything unless the application has configured it. A child
that a handler has forked closes nothing, because that would end the session of its parent.

Django's tests use a SQLite database in memory with a shared cache. There, a statement that meets
another thread's lock fails at once, instead of waiting. So a worker's threads take turns: each
holds a mutex from its first statement until its call or its transaction ends.
"""

import os
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from typing import Any

TURN_WAIT_S = 10.0
"""After this time, a thread continues without the mutex, because its holder may wait for it."""
_shared_cache_mutex = threading.Lock()


class _SharedCacheTurn(threading.local):
    has_begun = has_mutex = False

    def begin(self) -> None:
        if not self.has_begun:
            self.has_begun = True
            self.has_mutex = _shared_cache_mutex.acquire(timeout=TURN_WAIT_S)

    def end(self) -> None:
        if self.has_mutex:
            _shared_cache_mutex.release()
        self.has_begun = self.has_mutex = False


shared_cache_turn = _SharedCacheTurn()


def _find_django_db() -> Any:
    """Return the module `django.db`, or None if the application does not use it."""
    db = sys.modules.get("django.db")
    is_imported = hasattr(db, "close_old_connections")  # another thread may still be importing it
    return db if is_imported and sys.modules["django.conf"].settings.configured else None


def list_atomic_aliases() -> set[str]:
    """Return the databases in which this thread is inside `atomic()`. This does not connect."""
    if (db := _find_django_db()) is None:
        return set()
    transaction: Any = import_module("django.db.transaction")
    aliases: set[str] = set()
    for connection in db.connections.all(initialized_only=True):
        with suppress(transaction.TransactionManagementError):  # it is raised outside `atomic()`
            transaction.get_rollback(connection.alias)
            aliases.add(connection.alias)
    return aliases


def call_like_a_request[T](handler: Callable[[], T]) -> T:
    """Call a handler. Before and after it, close or return the connections that are obsolete."""
    if (db := _find_django_db()) is None:
        return handler()
    pid = os.getpid()
    try:
        db.close_old_connections()
        return handler()
    finally:
        if os.getpid() == pid:
            shared_cache_turn.end()
            db.reset_queries()  # with DEBUG, each thread would keep thousands of statements
            db.close_old_connections()


@contextmanager
def thread_connections() -> Generator[None]:
    """Wrap the whole life of a thread, and close its connections at the end."""
    with ExitStack() as stack:
        stack.callback(_close_connections, os.getpid())
        if (db := _find_django_db()) is not None:
            for alias, settings in list(sys.modules["django.conf"].settings.DATABASES.items()):
                with suppress(Exception):  # a test may forbid this database, and need not use it
                    if "cache=shared" in str(settings["NAME"]):
                        _join_shared_cache(db.connections[alias], stack)
        yield


def _join_shared_cache(connection: Any, stack: ExitStack) -> None:
    stack.enter_context(connection.execute_wrapper(_execute_in_turn))
    shared_cache_turn.begin()
    try:  # connect now, because the statements of a new connection bypass the wrapper
        connection.cursor().close()
    finally:
        shared_cache_turn.end()
    stack.callback(connection.connection.close)  # Django never closes a database in memory


def _execute_in_turn[T](execute: Callable[..., T], *arguments: object) -> T:
    shared_cache_turn.begin()
    return execute(*arguments)


def _close_connections(owner_pid: int) -> None:
    if os.getpid() != owner_pid:
        return
    shared_cache_turn.end()
    if (db := _find_django_db()) is not None:
        with suppress(db.Error):
            db.connections.close_all()
