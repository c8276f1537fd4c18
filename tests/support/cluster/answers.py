"""A connection to nats-server that gives prepared answers."""

import asyncio
from collections.abc import Coroutine
from typing import Any

from pyesdb.cluster.nats.replies import StreamInfo, to_reply


class Answers:
    """A connection whose answers are given. The errors among them are raised."""

    def __init__(self, *answers: dict[str, Any] | Exception) -> None:
        self.left = list(answers)
        self.asked: list[str] = []
        self.bodies: list[object] = []

    def call(self, work: Coroutine[Any, Any, Any], timeout_s: float) -> Any:
        return asyncio.run(asyncio.wait_for(work, timeout_s))

    async def ask(self, what: str, body: object = None, timeout_s: float = 0) -> dict[str, Any]:
        assert timeout_s >= 0
        self.asked.append(what)
        self.bodies.append(body)
        answer = self.left.pop(0)
        if isinstance(answer, Exception):
            raise answer
        return answer


def to_info(fields: dict[str, Any]) -> StreamInfo:
    """A stream's info with these fields. By default, the stream is empty."""
    return to_reply({"state": {"last_seq": 0}} | fields, StreamInfo)
