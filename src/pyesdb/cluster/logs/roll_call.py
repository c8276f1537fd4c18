"""Asks the other nodes for the progress of their replicas, and answers their questions.

The questions travel through the log servers, because the catalog must be confirmed before a node
accepts connections.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TypeVar

import msgspec
from nats.aio.msg import Msg

from pyesdb.cluster.logs.confirmation import is_majority
from pyesdb.cluster.logs.presence import ask_presence
from pyesdb.cluster.nats.connection import NatsConnection
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.periods import Progress
from pyesdb.model.errors import PyesdbError, Unavailable
from pyesdb.runtime.telemetry.log import logger

T = TypeVar("T")
_TOPIC = "progress"
_ANSWER_S = 2.0
_STRAGGLER_S = 0.25
"""How long to wait for the remaining nodes after a majority has answered."""
UNKNOWN = Progress(-1)
"""The progress assumed for a node of an earlier release, which cannot answer.

Every stream counts as having reached it, so that a rolling upgrade does not stop the stores.
"""


class Question(msgspec.Struct, frozen=True):
    """Asks for the progress of a node's replica."""

    stream: str
    store_id: str
    incarnation: int
    missing: dict[str, Progress] = {}
    """The sender's progress, keyed by node name, if the stream lacks the sender's last entry."""


class RollCall:
    """Asks and answers roll calls on the connection's thread. `describe` may raise PyesdbError."""

    def __init__(
        self,
        connection: NatsConnection,
        placement: Placement,
        prefix: str,
        describe: Callable[[Question], Awaitable[Progress]],
    ) -> None:
        self._connection = connection
        self._placement = placement
        self._prefix = prefix
        self._describe = describe
        self._answering: set[asyncio.Task[None]] = set()

    @property
    def own_name(self) -> str:
        """The name of this node."""
        return self._placement.own

    def voters(self, incarnation: int) -> Sequence[str]:
        """Return a log's voters; a majority must confirm it. Drained nodes may be switched off."""
        return self._placement.hosts(incarnation) if incarnation else self._placement.active_nodes

    async def listen(self) -> None:
        """Start answering roll calls from other nodes."""
        await self.serve(_TOPIC, Question, self._describe)

    async def ask(self, question: Question) -> dict[str, Progress]:
        """Return each peer's progress. Non-voters are asked too, as they may have a replica."""
        nodes, voters = self._placement.nodes, self.voters(question.incarnation)
        answers = await self.gather(_TOPIC, question, Progress, () if question.missing else voters)
        if not is_majority([self.own_name, *answers], voters):
            for presence in await ask_presence(self._connection, len(nodes), _STRAGGLER_S):
                if not presence.reports_progress:
                    answers.setdefault(presence.node, UNKNOWN)
        return answers

    async def gather(
        self, topic: str, question: msgspec.Struct, kind: type[T], voters: Sequence[str]
    ) -> dict[str, T]:
        """Ask all other nodes. Once a majority of `voters` has answered, wait only briefly."""
        nodes, body, answers = self._placement.nodes, msgspec.json.encode(question), dict[str, T]()

        async def ask_node(node: str, deadline: asyncio.Timeout) -> None:
            with suppress(Unavailable, msgspec.DecodeError):
                answer = await self._connection.request(self._subject(topic, node), body, _ANSWER_S)
                answers[node] = msgspec.json.decode(answer, type=kind)
            if is_majority([self.own_name, *answers], voters) and deadline.when() is None:
                deadline.reschedule(asyncio.get_running_loop().time() + _STRAGGLER_S)

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as deadline:
                await asyncio.gather(*[ask_node(n, deadline) for n in nodes if n != self.own_name])
        return answers

    async def serve(
        self, topic: str, kind: type[T], describe: Callable[[T], Awaitable[object]]
    ) -> None:
        """Answer each question in a task, so that reading one file delays no other answer."""

        async def answer(message: Msg) -> None:
            try:
                question = msgspec.json.decode(message.data, type=kind)
                body = msgspec.json.encode(await describe(question))
            except (PyesdbError, msgspec.DecodeError) as error:
                logger.debug("The progress of a replica is not known: %s", error)
                body = b""
            with suppress(Unavailable):
                await self._connection.publish(message.reply, body, _ANSWER_S)

        async def on_question(message: Msg) -> None:
            task = asyncio.create_task(answer(message))
            self._answering.add(task)
            task.add_done_callback(self._answering.discard)

        await self._connection.subscribe(self._subject(topic, self.own_name), on_question)

    def _subject(self, topic: str, node: str) -> str:
        return f"{self._prefix}.{topic}.{node.encode().hex()}"
