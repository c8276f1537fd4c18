"""A task that is cancelled during a call to nats-server ends, whatever the NATS client does."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest

from pyesdb.cluster.nats.connection import NatsConnection

CALLS: dict[str, Callable[[NatsConnection], Awaitable[object]]] = {
    "request": lambda connection: connection.request("subject", b"", 60),
    "publish": lambda connection: connection.publish("subject", b"", 60),
    "ask_all": lambda connection: connection.ask_all("subject", 1, 60),
    "read": lambda connection: connection.read("stream", 1),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_cancellation_that_the_client_swallows_still_ends_the_task(name: str) -> None:
    async def is_cancelled() -> bool:
        is_waiting, answer = asyncio.Event(), Mock(data=b"answer", headers={"Status": "204"})

        async def swallow(*_: object, **__: object) -> Mock:
            is_waiting.set()
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
            return answer

        client = AsyncMock(request=swallow, publish=swallow, new_inbox=Mock())
        client.subscribe.return_value.next_msg.return_value = answer
        connection = NatsConnection.__new__(NatsConnection)
        connection._client = client
        task = asyncio.ensure_future(CALLS[name](connection))
        await is_waiting.wait()
        task.cancel()
        await asyncio.wait([task])
        return task.cancelled()

    assert asyncio.run(is_cancelled())
