"""Calls to nats-server end when they are cancelled, and reach a leader that was just elected."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import nats.errors
import pytest

from pyesdb.cluster.nats.connection import NatsConnection, StreamError, StreamMessage

CALLS: dict[str, Callable[[NatsConnection], Awaitable[object]]] = {
    "request": lambda connection: connection.request("subject", b"", 60),
    "publish": lambda connection: connection.publish("subject", b"", 60),
    "ask_all": lambda connection: connection.ask_all("subject", 1, 60),
    "wait_for_leader": lambda connection: connection.wait_for_leader("endpoint", b"", bool),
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


class Replicas:
    """A NATS client. A follower refuses each request, and the leader answers only request `heard`.

    The leader's answer arrives after `delay` further requests.
    """

    REFUSAL = b'{"error": {"code": 503, "err_code": 10008, "description": "unavailable"}}'
    MESSAGE = b'{"message": {"time": "1970-01-01T00:00:01Z", "data": "Ym9keQ=="}}'

    def __init__(self, heard: int | None, delay: int = 0) -> None:
        self._answered_at = None if heard is None else heard + delay
        self._heard, self._leader_inbox = heard, ""
        self._inbox = ""
        self._answers = list[bytes]()
        self.waited_s = 0.0
        self.requests = 0
        self.is_subscribed = False

    async def request(self, *_: object, **__: object) -> Mock:
        return Mock(data=self.REFUSAL)

    def new_inbox(self) -> str:
        return f"inbox-{self.requests}"

    async def subscribe(self, inbox: str) -> Replicas:
        self._inbox, self.is_subscribed = inbox, True
        return self

    async def unsubscribe(self) -> None:
        self.is_subscribed = False

    async def publish(self, _: str, __: bytes, reply: str) -> None:
        self.requests += 1
        self._answers.append(self.REFUSAL)
        if self.requests == self._heard:
            self._leader_inbox = reply
        if self.requests == self._answered_at and self._leader_inbox == self._inbox:
            self._answers.append(self.MESSAGE)

    async def next_msg(self, **limit: float) -> Mock:
        if not self._answers:
            self.waited_s += limit["timeout"]
            raise nats.errors.TimeoutError
        return Mock(data=self._answers.pop(0))


def read_one(replicas: Replicas) -> StreamMessage:
    connection = NatsConnection.__new__(NatsConnection)
    connection._client = replicas
    return asyncio.run(connection.read_one("stream", 7))


@pytest.mark.parametrize(
    ("heard", "delay"), [(1, 0), (3, 0), (1, 2)], ids=["ready", "just elected", "slow"]
)
def test_a_read_that_a_follower_refuses_reaches_the_leader(heard: int, delay: int) -> None:
    replicas = Replicas(heard, delay)
    assert read_one(replicas) == StreamMessage(7, 1_000_000, b"body")
    assert not replicas.is_subscribed


def test_without_a_leader_a_read_fails_after_a_few_requests() -> None:
    replicas = Replicas(heard=None)
    with pytest.raises(StreamError, match="10008"):
        read_one(replicas)
    assert (replicas.requests, replicas.waited_s) == (3, pytest.approx(1.0))
    assert not replicas.is_subscribed
