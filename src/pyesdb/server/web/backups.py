"""Sends the backup of a store as a download."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import TYPE_CHECKING
from uuid import uuid4

from pyesdb.model.errors import PyesdbError
from pyesdb.model.names import check_store_id
from pyesdb.server.web.exchange import exchange_of
from pyesdb.server.web.streamed import Streamed
from pyesdb.wire import files

if TYPE_CHECKING:
    from pyesdb.server.asgi import Scope
    from pyesdb.server.web.handles import Handle

_ending: set[asyncio.Task[None]] = set()
"""Keeps the tasks that delete a file alive, because their requests have ended."""


async def download(scope: Scope, handle: Handle, store_id: str) -> Streamed:
    """Write a backup, and return the response that sends it.

    The server deletes its file when the request ends, even if the client has disconnected.
    """
    transfer, name = uuid4().bytes, f"{check_store_id(store_id)}.backup"

    async def delete_file() -> None:
        with suppress(PyesdbError):  # the server also deletes the file after a timeout
            await handle.administer(files.EndTransfer(transfer))

    def end() -> None:
        task = asyncio.create_task(delete_file())
        _ending.add(task)
        task.add_done_callback(_ending.discard)

    exchange_of(scope).at_end.append(end)
    info = await handle.administer(files.WriteBackup(transfer, store_id, name))

    async def parts() -> AsyncGenerator[bytes]:
        for offset in range(0, info.bytes, files.PART_BYTES):
            yield files.check_part(await handle.administer(files.FetchPart(transfer, offset)))

    headers = {
        "content-disposition": f'attachment; filename="{name}"',
        "content-length": str(info.bytes),
        "repr-digest": f"sha-256=:{b64encode(bytes.fromhex(info.sha256)).decode()}:",
    }
    return Streamed(parts(), "application/octet-stream", headers)
