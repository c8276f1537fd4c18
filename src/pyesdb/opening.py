"""`open` and `open_async`. This module loads the backend that a target needs."""

from __future__ import annotations

import os
import threading
from collections.abc import Generator, Mapping
from os import PathLike
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, TypeGuard

import pyesdb  # for annotations: `get_type_hints` then loads EventTypes
from pyesdb.api.sync.database import Database
from pyesdb.api.typed import resolve_types
from pyesdb.model.durations import Duration, timeout_s
from pyesdb.model.errors import RequestError

if TYPE_CHECKING:  # asyncio would take a third of the package's import time
    from concurrent.futures import Future

    from pyesdb.api.aio.database import AsyncDatabase
    from pyesdb.client.address import Address
    from pyesdb.embedded.database import EmbeddedDatabase

_DEFAULT_TIMEOUT = float("15")
"""Compared by identity, because for a server `timeout=15` differs from omitting the argument."""


def resolve_target(target: Any) -> Any:
    """Return the target, or the environment's target if it is None."""
    if target is None:
        return os.environ.get("PYESDB_URL") or os.environ.get("PYESDB_DATA_DIR") or None
    return target


def is_address(target: object) -> TypeGuard[str]:
    """Return True if a target names a server."""
    return isinstance(target, str) and target.lower().startswith("pyesdb://")


def resolve_remote(
    target: str, exclusive: object, durability: object, config: object, timeout: Any
) -> tuple[Address, float | None]:
    """Return a server's address, and the timeout if the caller passed one.

    Raises RequestError for options that apply only to directories, and if the extra `client` is
    missing. So call it before importing the client.
    """
    from importlib.util import find_spec

    from pyesdb.client.address import parse

    if exclusive or durability != "fsync" or config is not None:
        raise RequestError(
            "exclusive, durability and config apply only to directories: a server has its own "
            "settings."
        )
    if find_spec("websockets") is None:
        raise RequestError('To open a server: pip install "pyesdb[client]"')
    return parse(target), None if timeout is _DEFAULT_TIMEOUT else timeout_s(timeout)


def open(  # noqa: A001  (binding name)
    target: str | PathLike[str] | None = None,
    *,
    create: bool = True,
    read_only: bool = False,
    exclusive: bool = False,
    durability: Literal["fsync", "os"] = "fsync",
    timeout: Duration = _DEFAULT_TIMEOUT,
    config: Mapping[str, Any] | str | PathLike[str] | None = None,
    types: pyesdb.EventTypes | None = None,
) -> Database:
    """Open a database: a directory (created if it is missing), ":memory:", or a server.

    ":memory:" is a private database. "pyesdb://[TOKEN@]HOST[:PORT][/STORE]" is the database of a
    server (`pyesdb serve`). If `target` is None, it is PYESDB_URL, else PYESDB_DATA_DIR.

    `types` holds the event classes of all stores; see `Database.store`.

    For a server, only `read_only`, `timeout` and `types` apply. The timeout limits the time to
    connect. If you pass it, it also replaces each store's setting as the timeout of all calls.

    For a directory, `durability` and `timeout` (seconds, at most 120) are defaults for stores
    created through this handle. `config` sets further defaults, as a mapping of ServerSettings or
    the path of a TOML file (None: PYESDB_CONFIG). `exclusive`: no other process may open the
    directory while it is open here, which always holds on Windows. `read_only`: no file is created
    or changed.

    Raises DatabaseNotFound, NotADatabase, DatabaseLocked, InvalidTarget, NoTarget, NewerFormat,
    InvalidConfig.
    """
    resolve_types(types)  # reports their problems before anything is opened
    if is_address(target := resolve_target(target)):
        address, limit = resolve_remote(target, exclusive, durability, config, timeout)
        from pyesdb.client.database import open_server

        return Database(open_server(address, limit, read_only=read_only), types)
    from pyesdb.embedded.database import open_directory

    return Database(
        open_directory(
            target,
            create=create,
            read_only=read_only,
            exclusive=exclusive,
            durability=durability,
            timeout=timeout,
            config=config,
        ),
        types,
    )


class Opening:
    """A database that is being opened: await it, or enter it with `async with`."""

    def __init__(self, arguments: dict[str, Any], types: pyesdb.EventTypes | None) -> None:
        self._types = types
        self._arguments = arguments
        self._entered = False
        self._database: AsyncDatabase | None = None

    def __await__(self) -> Generator[Any, Any, AsyncDatabase]:
        return self._open().__await__()

    async def _open(self) -> AsyncDatabase:
        resolve_types(self._types)
        arguments = self._arguments
        target = resolve_target(arguments["target"])
        if is_address(target):
            names = "exclusive", "durability", "config", "timeout"
            address, limit = resolve_remote(target, *[arguments[name] for name in names])
            from pyesdb.api.aio.database import AsyncDatabase
            from pyesdb.client.database import open_server_async

            read_only = bool(arguments["read_only"])
            backend = await open_server_async(address, limit, read_only=read_only)
            return AsyncDatabase(backend, self._types)
        return await self._open_directory()

    async def _open_directory(self) -> AsyncDatabase:
        from concurrent.futures import Future

        from pyesdb.api.aio.database import AsyncDatabase
        from pyesdb.embedded.aio import AsyncEmbeddedDatabase
        from pyesdb.embedded.database import open_directory
        from pyesdb.runtime.concurrency.loops import BoundLoop, on_thread

        loop = BoundLoop()
        running_loop = loop.check()
        future: Future[EmbeddedDatabase] = Future()
        try:
            await on_thread(
                running_loop, None, lambda: future.set_result(open_directory(**self._arguments))
            )
        except BaseException:  # if the call was cancelled, no one else holds this handle
            if future.done():
                threading.Thread(target=_close, args=(future,), name="pyesdb-unwanted").start()
            else:
                future.add_done_callback(_close)  # on the thread that opens the directory
            raise
        return AsyncDatabase(AsyncEmbeddedDatabase(future.result(), loop), self._types)

    async def __aenter__(self) -> AsyncDatabase:
        if self._entered:  # one `async with` could close only the last of two databases
            raise RequestError(
                "This open_async() was already entered: use the database of its `async with`, or "
                "call open_async() again."
            )
        self._entered = True
        try:
            self._database = await self._open()
        except BaseException:
            self._entered = False
            raise
        return self._database

    async def __aexit__(
        self, t: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None
    ) -> None:
        database, self._database, self._entered = self._database, None, False
        if database is not None:
            await database.close()


def _close(future: Future[EmbeddedDatabase]) -> None:
    future.result().close()


def open_async(
    target: str | PathLike[str] | None = None,
    *,
    create: bool = True,
    read_only: bool = False,
    exclusive: bool = False,
    durability: Literal["fsync", "os"] = "fsync",
    timeout: Duration = _DEFAULT_TIMEOUT,
    config: Mapping[str, Any] | str | PathLike[str] | None = None,
    types: pyesdb.EventTypes | None = None,
) -> Opening:
    """Like `open`, but for asyncio: enter the result with `async with`, or await it."""
    return Opening(
        {
            "target": target,
            "create": create,
            "read_only": read_only,
            "exclusive": exclusive,
            "durability": durability,
            "timeout": timeout,
            "config": config,
        },
        types,
    )
