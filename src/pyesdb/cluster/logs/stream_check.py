"""Collects what `confirmation` needs to judge a stream: its extent and the replicas' progress."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from pyesdb.cluster.logs.confirmation import Extent, Verdict, find_missing, judge, within
from pyesdb.cluster.logs.stream_info import ask_leader, has_first_leader, leadership_of
from pyesdb.cluster.nats.connection import NO_MESSAGE, StreamError
from pyesdb.model.errors import LeaderUnavailable

if TYPE_CHECKING:
    from pyesdb.cluster.logs.roll_call import Question, RollCall
    from pyesdb.cluster.nats.connection import NatsConnection
    from pyesdb.log.periods import Progress


class StreamCheck:
    """Checks the stream of the period that begins after entry `after`.

    `recorded_end()` returns the period's last entry, if the catalog has recorded one.
    """

    def __init__(
        self,
        connection: NatsConnection,
        roll_call: RollCall,
        question: Question,
        after: int,
        recorded_end: Callable[[], int | None],
    ) -> None:
        self._connection = connection
        self._roll_call = roll_call
        self._recorded_end = recorded_end
        self.question = question
        self.after = after
        self.replicas: Mapping[str, Progress] = {}
        """The answers to the last roll call, with the progress of this node."""
        self.missing: Mapping[str, Progress] = {}
        """The replicas whose last entry the stream lacked, if the last verdict was SHORT."""
        self.must_ask = False
        """Whether the other nodes are asked even if the stream has its first leader."""
        self.is_suspect = False
        """Whether the other nodes are requested to check the stream, too."""

    @property
    def lacks_own_entries(self) -> bool:
        """Whether this node's replica is among `missing`."""
        return self._roll_call.own in self.missing

    async def run(self, info: Mapping[str, Any], own: Progress) -> Verdict:
        """Judge the stream, given the info from its leader. Raises Unavailable."""
        name, extent = self._roll_call.own, self._extent(info)
        if has_first_leader(info) and not self.must_ask:  # it has every entry that it committed
            if not await find_missing(extent, {name: own}):
                return Verdict.CONFIRMED
            self.must_ask = True
        answers = await self._roll_call.ask(replace(self.question, is_suspect=self.is_suspect))
        end = self._recorded_end()
        self.replicas = {
            node: within(progress, self.after, end)
            for node, progress in (answers | {name: own}).items()
        }
        known = {**self.missing, **self.replicas}  # a node that stops still has its entries
        if max(end or 0, *[progress.entry for progress in known.values()]) > extent.last:
            newer = await ask_leader(self._connection, self.question.stream)
            if leadership_of(newer) != leadership_of(info):
                raise LeaderUnavailable("the leader of the log has changed")
            extent = self._extent(newer)
        missing = await find_missing(extent, known)
        voters = self._roll_call.voters(self.question.incarnation)
        verdict = judge(name, voters, self.replicas, missing)
        if verdict is Verdict.CONFIRMED and (end or 0) > extent.last:
            verdict = Verdict.SHORT
        self.missing = missing if verdict is Verdict.SHORT else {}
        return verdict

    def _extent(self, info: Mapping[str, Any]) -> Extent:
        state = info["state"]
        first, last = self.after + max(1, state["first_seq"]), self.after + state["last_seq"]
        return Extent(first, last, self._time_of)

    async def _time_of(self, entry: int) -> int | None:
        number = entry - self.after
        try:
            return (await self._connection.read_one(self.question.stream, number)).time
        except StreamError as error:
            if error.number != NO_MESSAGE:
                raise
            return None
