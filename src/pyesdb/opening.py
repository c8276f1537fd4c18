"""`open` and `open_async`. This module loads the backend that a target needs."""

from __future__ import annotations

import os
from collections.abc import Generator, Mapping
from os import PathLike
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, TypeGuard

import pyesdb  # for annotations: `get_type_hints` then loads EventTypes
from pyesdb.api.sync.database import Database
from pyesdb.api.typed import resolve_types
from pyesdb.model.docstrings import documented_like
from pyesdb.model.durations import Duration, timeout_s
from pyesdb.model.errors import RequestError
from pyesdb.runtime.concurrency.threads import spawn_thread

if TYPE_CHECKING:  # asyncio would take a third of the package's import time
    from concurrent.futures import Future

    from pyesdb.api.aio.database import AsyncDatabase
    from pyesdb.client.address import Address
    from pyesdb.embedded.aio import AsyncEmbeddedDatabase
    from pyesdb.embedded.database import EmbeddedDatabase

_DEFAULT_TIMEOUT = float("15")
"""A sentinel, compared by identity: for a server, `timeout=15` differs from omitting it."""


def resolve_target[T](target: T | None) -> T | str | None:
    """Return the target. If it is None, return PYESDB_URL or PYESDB_DATA_DIR."""
    if target is None:
        return os.environ.get("PYESDB_URL") or os.environ.get("PYESDB_DATA_DIR") or None
    return target


def is_address(target: object) -> TypeGuard[str]:
    """Return True if a target names a server."""
    return isinstance(target, str) and target.lower().startswith("pyesdb://")


def resolve_remote(
    target: str, exclusive: object, durability: object, config: object, timeout: object
) -> tuple[Address, float | None]:
    """Return a server's address, and the timeout if the caller passed one.

    Raises RequestError for options that apply only to directories, and if the extra `client` is
    missing. So call this function before importing the client.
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
    """Open a database: a directory, ":memory:", or a server.

    For a server, only `read_only`, `timeout` and `types` apply.

    Args:
        target: The path of a directory, ":memory:" for a private database, or the address of a
            server: `pyesdb://[TOKEN@]HOST[:PORT][/STORE]`. None uses PYESDB_URL, else
            PYESDB_DATA_DIR.
        create: Create the directory and the database if they are missing.
        read_only: Refuse writes. No file is created or changed.
        exclusive: No other process may open the directory while it is open here. On Windows, access
            is always exclusive.
        durability: The default for stores that this handle creates. With "os", a write survives a
            killed process, but not a power cut.
        timeout: Seconds, at most 120. For a directory, it is the default for stores that this
            handle creates. For a server, it limits the time to connect; if you pass it, it also
            replaces each store's setting as the timeout of all calls.
        config: Further defaults, as a mapping of ServerSettings or the path of a TOML file. None
            uses PYESDB_CONFIG.
        types: The event classes of all stores; see `Database.store`.

    Returns:
        The open database. Close it, or use it in a `with` block.

    Raises:
        NoTarget: `target` is None, and neither variable is set.
        InvalidTarget: `target` is neither a path nor a valid address.
        InvalidConfig: A setting is unknown, or its value is invalid.
        DatabaseNotFound: The path has no database, and `create` is False or `read_only` is True.
        NotADatabase: The path is a file, or a directory with other content.
        DatabaseLocked: This process or another one needs the directory exclusively.
        NewerFormat: A newer release wrote the directory.
        UnsafeFileSystem: A new database would be on a network or shared file system.
        ConnectionLost: The server cannot be reached.
        Unauthenticated: The server needs an access token, or does not know this one.
    """
    resolve_types(types)  # report invalid types before anything is opened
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

    def __await__(self) -> Generator[object, None, AsyncDatabase]:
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
        from pyesdb.runtime.concurrency.loops import BoundLoop, on_thread

        loop = BoundLoop()
        running_loop = loop.check()
        future: Future[EmbeddedDatabase] = Future()

        def open_on_thread() -> AsyncEmbeddedDatabase:
            """Import the engine on this thread too, as the import would block the loop 100 ms."""
            from pyesdb.embedded.aio import AsyncEmbeddedDatabase
            from pyesdb.embedded.database import open_directory

            future.set_result(database := open_directory(**self._arguments))
            return AsyncEmbeddedDatabase(database, loop)

        try:
            backend = await on_thread(running_loop, None, open_on_thread)
        except BaseException:  # if the call was cancelled, no one else holds this handle
            if future.done():
                spawn_thread("pyesdb-unwanted", _close, future, daemon=False)
            else:
                future.add_done_callback(_close)  # on the thread that opens the directory
            raise
        return AsyncDatabase(backend, self._types)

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


@documented_like(open)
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
    """See `open`. This is the form for asyncio: enter its result with `async with`, or await it, to
    get an `AsyncDatabase`.
    """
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
