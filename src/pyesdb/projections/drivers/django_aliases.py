"""Limits a handler's use of a Django database other than the checkpoint's, as through a router.

No rollback undoes a write there, and a read of a declared table misses what earlier events have
written. A handler may read reference data.

Only the connections that this thread already has get a wrapper, because a project may have an alias
for each tenant. Any other connection gets it when it connects.
"""

import re
import threading
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from functools import cache
from importlib import import_module
from typing import Any

import pyesdb

_WRITE = re.compile(
    r"(?:^|[(;)]|\*/)\s*(?:INSERT\s|UPDATE\s|DELETE\s|TRUNCATE\s|(?:REPLACE|MERGE)\s+INTO\s)",
    re.IGNORECASE | re.MULTILINE,
)
_READ = re.compile(r'\b(?:FROM|JOIN)\s+([\w."`]+)', re.IGNORECASE)


class _ThreadState(threading.local):
    watch: AliasWatch | None = None


_thread = _ThreadState()


class AliasWatch:
    """Observes the other databases during the transactions of one read model."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._connections: Any = import_module("django.db").connections
        self._wrappers = ExitStack()
        self.tables: set[str] | None = None
        """The declared tables while handlers run. Hooks and callbacks may use any database."""
        _receive_new_connections()

    @contextmanager
    def watching(self) -> Generator[None]:
        """Observe this thread's other connections during a block."""
        with self._wrappers:
            self._wrappers.callback(setattr, _thread, "watch", _thread.watch)
            _thread.watch = self
            for connection in self._connections.all(initialized_only=True):
                self.wrap(connection)
            yield

    def wrap(self, connection: Any) -> None:
        """Observe a connection until the block ends, if it belongs to another database."""
        if connection.alias != self._alias:
            self._wrappers.enter_context(connection.execute_wrapper(self._on_statement))

    def _on_statement(
        self,
        execute: Callable[..., object],
        statement: object,
        parameters: object,
        many: bool,  # noqa: FBT001  (Django passes it by position)
        context: dict[str, Any],
    ) -> object:
        if self.tables is not None:
            self._check(str(statement), context["connection"].alias, self.tables)
        return execute(statement, parameters, many, context)

    def _check(self, statement: str, alias: str, tables: set[str]) -> None:
        if _WRITE.search(statement):
            raise pyesdb.RequestError(
                f"A handler must not write to the Django database {alias!r}, because no rollback "
                f"in {self._alias!r} would undo that. Move the write to a consumer, or to a "
                f"projection into connections[{alias!r}]."
            )
        declared = {_unquote(name) for name in tables}
        for name in declared.intersection(map(_unquote, _READ.findall(statement))):
            raise pyesdb.RequestError(
                f"A handler must not read its table {name} in the Django database {alias!r}, which "
                f"lacks what earlier events have written. Let your router choose {self._alias!r} "
                "inside a transaction."
            )


def _unquote(name: str) -> str:
    return re.sub('["`]', "", name).lower()


@cache
def _receive_new_connections() -> None:
    import_module("django.db.backends.signals").connection_created.connect(_on_connection_created)


def _on_connection_created(connection: Any, **_: object) -> None:
    if _thread.watch is not None:
        _thread.watch.wrap(connection)
