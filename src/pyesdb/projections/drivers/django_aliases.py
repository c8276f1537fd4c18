"""Warns if a handler uses a Django database other than the checkpoint's, usually through a router.

It is not refused, because a handler may rightly read reference data from another database.

Only the connections that this thread already has get a wrapper, because a project may have an alias
for each tenant. Any other connection is noticed when it connects.
"""

import logging
import threading
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from functools import cache
from importlib import import_module
from typing import Any

log = logging.getLogger(__name__)

_warned: set[tuple[str, str]] = set()
"""The alias of a read model and the other alias, for each warning of this process."""


class _ThreadState(threading.local):
    watch: "AliasWatch | None" = None


_thread = _ThreadState()


class AliasWatch:
    """Observes the other databases during the transactions of one read model."""

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self._connections: Any = import_module("django.db").connections
        self.is_in_call = False
        """Whether a handler or a hook is running. Other callbacks may use any database."""
        _receive_new_connections()

    @contextmanager
    def watching(self, own_connection: object) -> Generator[None]:
        """Observe this thread's other connections during a block."""
        with ExitStack() as stack:
            stack.callback(setattr, _thread, "watch", _thread.watch)
            _thread.watch = self
            self.is_in_call = False
            for connection in self._connections.all(initialized_only=True):
                if connection is not own_connection:
                    stack.enter_context(connection.execute_wrapper(self._on_statement))
            yield

    def _on_statement(
        self,
        execute: Callable[..., object],
        statement: object,
        parameters: object,
        many: bool,  # noqa: FBT001  (Django passes it by position)
        context: dict[str, Any],
    ) -> object:
        self.on_use(context["connection"].alias)
        return execute(statement, parameters, many, context)

    def on_use(self, alias: str) -> None:
        """Warn once if a handler or a hook is using this database."""
        aliases = self._alias, alias
        if not self.is_in_call or alias == self._alias or aliases in _warned:
            return
        _warned.add(aliases)
        log.warning(
            "A projection into the Django database %(own)r has used the database %(other)r, which "
            "is outside its transaction. Reads from %(other)r miss what earlier events have "
            "written. Writes to it are repeated after an error, and no rollback undoes them. Let "
            "your router choose %(own)r inside a transaction, or project into "
            "connections[%(other)r]. Ignore this if it only reads rows that no projection writes.",
            {"own": self._alias, "other": alias},
        )


@cache
def _receive_new_connections() -> None:
    import_module("django.db.backends.signals").connection_created.connect(_on_connection_created)


def _on_connection_created(connection: Any, **_: object) -> None:
    if _thread.watch is not None:
        _thread.watch.on_use(connection.alias)
