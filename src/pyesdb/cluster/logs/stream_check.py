"""Collects what `confirmation` needs to judge a stream: its extent and the replicas' progress."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from pyesdb.cluster.logs.confirmation import Extent, Verdict, find_missing, judge, within
from pyesdb.cluster.logs.roll_call import UNKNOWN
from pyesdb.cluster.logs.stream_info import ask_leader, has_first_leader, leadership_of
from pyesdb.cluster.nats.configuration import node_of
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
        self.is_suspect = False
        """Whether a leader with a majority was short, so that the other nodes are warned."""
        self._times: dict[int, int | None] = {}
        """The times of the entries that the current run has read."""

    @property
    def lacks_own_entries(self) -> bool:
        """Whether this node's replica is among `missing`."""
        return self._roll_call.own in self.missing

    async def run(self, info: Mapping[str, Any], own: Progress) -> Verdict:
        """Judge the stream, given the info from its leader. Raises Unavailable."""
        name, extent = self._roll_call.own, self._extent(info)
        self._times = {}
        is_trusted = has_first_leader(info) and not self.missing  # it has all that it committed
        if is_trusted and not await find_missing(extent, {name: own}):
            return Verdict.CONFIRMED
        warning = {name: self.missing[name]} if self.is_suspect and name in self.missing else {}
        answers = await self._roll_call.ask(replace(self.question, missing=warning))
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
        if verdict is Verdict.CONFIRMED and self._needs_leaders_node(info):
            verdict = Verdict.TOO_FEW
        self.missing = missing if verdict is Verdict.SHORT else {}
        return verdict

    def _needs_leaders_node(self, info: Mapping[str, Any]) -> bool:
        """Whether an entry is older than the clock of a replica, and nothing explains that yet.

        It may be an old entry of the leader's server. The replica on that node would show this.
        """
        is_unexplained = any(
            self._times.get(replica.entry) and replica.clock not in (0, *self._times.values())
            for replica in self.replicas.values()
        )
        leader = node_of(info.get("cluster", {}).get("leader", "")) or self._roll_call.own
        return (
            is_unexplained and leader not in self.replicas and UNKNOWN not in self.replicas.values()
        )

    def _extent(self, info: Mapping[str, Any]) -> Extent:
        state = info["state"]
        first, last = self.after + max(1, state["first_seq"]), self.after + state["last_seq"]
        return Extent(first, last, self._time_of)

    async def _time_of(self, entry: int) -> int | None:
        if entry not in self._times:
            try:
                message = await self._connection.read_one(self.question.stream, entry - self.after)
                self._times[entry] = message.time
            except StreamError as error:
                if error.number != NO_MESSAGE:
                    raise
                self._times[entry] = None
        return self._times[entry]
