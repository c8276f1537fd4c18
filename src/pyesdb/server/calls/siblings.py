"""The other processes of this server, as one process sees them.

A commit to the catalog, or to a store of another process, is announced to the processes that it
concerns. So they need not poll, and any process may write to any store.

Invariant: an announcement is repeated until it is confirmed.
"""

import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec.structs import replace

from pyesdb.client.address import Address
from pyesdb.client.calls import AwaitedAnswer
from pyesdb.client.connection import RemoteConnection
from pyesdb.client.link import OutgoingCall
from pyesdb.client.loop_thread import LoopThread
from pyesdb.engine.node import statistics
from pyesdb.engine.node.node import Node
from pyesdb.engine.node.projection_holds import list_holds
from pyesdb.engine.store.reading import progress
from pyesdb.model.calls import processes as p
from pyesdb.model.calls.administration import ListFigures, ListHolds, Request, SummarizeStores
from pyesdb.model.calls.monitoring import ListSamples, StoreSample
from pyesdb.model.calls.store_summaries import StoreSummary
from pyesdb.model.errors import PyesdbError, Unavailable
from pyesdb.model.events import Origin
from pyesdb.model.names import SYSTEM
from pyesdb.model.results import StoreFigures
from pyesdb.runtime.concurrency.loops import BoundLoop
from pyesdb.runtime.concurrency.threads import spawn_thread
from pyesdb.runtime.telemetry.log import server_logger as logger
from pyesdb.wire import codec
from pyesdb.wire.processes import find_owner

ANSWER_S = 4.0
"""A process counts as silent if it has not answered a short request within this time."""
SILENT_S = 1.0
"""Any request to a silent process waits only this long, so that a scrape does not time out."""
HOLDS_S = 15.0
"""How long a scavenge waits for process 0 before it fails."""
ANNOUNCE_S = 0.02
"""An announcement waits this long for further commits, unless a request waits for it."""
CLOSE_EVERY_S = 10.0
"""How often a process closes the other processes' stores that it has opened for a request."""


class ProcessTable(NamedTuple):
    """The processes of a server, by their numbers."""

    own: int
    addresses: Sequence[Address]
    pids: Sequence[int]
    """Complete only in process 0."""
    epoch: bytes
    """See `StoreWatch.epoch`."""
    missed_beats: Mapping[int, int] = {}
    """In process 0: for how many seconds the event loop of each child has been silent."""


class Siblings:
    """Sends requests to the other processes, and answers theirs. Its methods block."""

    def __init__(self, node: Node, table: ProcessTable) -> None:
        self._node, self.table = node, table
        self.own, self.count = table.own, len(table.addresses)
        self._others = [number for number in range(self.count) if number != self.own]
        self._thread = LoopThread()
        self._connections = self._thread.run(self._create_connections())
        self._states = {n: p.ProcessState(n, pid) for n, pid in enumerate(table.pids) if n}
        self._figures: dict[int, list[StoreFigures]] = {}
        """The last answers of each process, which stand in while the process is silent."""
        self._silent: set[int] = set()
        self._catalog_position = node.catalog.count()[1]
        self._checked_version = -1
        """The last `OpenStores.version` at which no store of another process was open."""
        self._unannounced: set[str] = set()
        self._announce_lock = threading.Lock()
        self._has_commits, self._closed = threading.Event(), threading.Event()
        budget = node.open_stores.budget
        budget.memory //= self.count
        budget.stores = max(1, budget.stores // self.count)
        node.siblings, node.watch.epoch = self, table.epoch
        node.watch.on_commit.append(self._on_commit)
        node.periodic_tasks.add("stores of siblings", self._close_their_stores, CLOSE_EVERY_S)
        spawn_thread("pyesdb-announce", self._keep_announcing)

    def find_owner(self, store_id: str) -> int:
        """Return the number of the process that answers a store's calls."""
        return find_owner(store_id, self.count)

    def owns(self, store_id: str) -> bool:
        """See `context.Siblings`."""
        return find_owner(store_id, self.count) == self.own

    def _close_their_stores(self) -> None:
        open_stores = self._node.open_stores
        if (version := open_stores.version) == self._checked_version:
            return
        theirs = [runtime for runtime in open_stores.all() if not self.owns(runtime.store_id)]
        for runtime in theirs:
            open_stores.close(runtime)
        if not theirs:
            self._checked_version = version

    # -- requests

    async def _create_connections(self) -> dict[int, RemoteConnection]:
        loop, addresses = BoundLoop(), self.table.addresses
        return {n: RemoteConnection(addresses[n], loop, loop.check()) for n in self._others}

    def _begin[T](
        self, requests: Mapping[int, Request[T]], timeout_s: float = ANSWER_S
    ) -> Callable[[], dict[int, T]]:
        """Send requests by process. The result waits, and returns the answers that have arrived."""
        replies = {number: AwaitedAnswer() for number in requests}
        for number, request in requests.items():
            limit_s = SILENT_S if number in self._silent else timeout_s
            outgoing = OutgoingCall("request", "", None, codec.encode_request(request), limit_s)
            self._connections[number].link.moving.make_home()  # connects on first use
            try:
                self._connections[number].call(outgoing, replies[number].done)
            except PyesdbError as error:
                replies[number].done(b"", 0, error)

        def wait() -> dict[int, T]:
            answers: dict[int, T] = {}
            for number, reply in replies.items():
                try:
                    body = reply.wait(None).body
                    self._silent.discard(number)
                    answers[number] = codec.decode_answer(requests[number], body, Origin(SYSTEM, 0))
                except PyesdbError as error:
                    logger.debug("Process %d has not answered: %s", number, error)
            return answers

        return wait

    def _to_all[T](self, request: Request[T]) -> dict[int, Request[T]]:
        return dict.fromkeys(self._others, request)

    def _group_by_owner(self, store_ids: Iterable[str]) -> dict[int, set[str]]:
        groups: dict[int, set[str]] = {}
        for store_id in store_ids:
            for number in self._others if store_id == SYSTEM else [self.find_owner(store_id)]:
                groups.setdefault(number, set()).add(store_id)
        groups.pop(self.own, None)
        return groups

    def describe(self) -> list[p.ProcessState]:
        """In process 0: return the states of the other processes."""
        answers = self._begin(self._to_all(p.DescribeProcess()))()
        self._states |= answers
        self._silent = silent = set(self._others) - answers.keys()
        return [replace(state, is_silent=n in silent) for n, state in self._states.items()]

    def get_last_states(self) -> list[p.ProcessState]:
        """Like `describe`, but return the last answers without blocking."""
        missed = self.table.missed_beats
        return [
            replace(state, is_silent=n in self._silent or missed.get(n, 0) >= ANSWER_S)
            for n, state in self._states.items()
        ]

    def find_problem(self) -> str:
        """Return why another process is not ready, or ""."""
        answers = self._begin(self._to_all(p.CheckProcess()))()
        problems = [(number, answers.get(number, "it does not answer")) for number in self._others]
        return "; ".join(f"process {number}: {text}" for number, text in problems if text)

    def collect_statistics(
        self, read_own: Callable[[], list[StoreFigures]], visible: Callable[[str], bool]
    ) -> list[StoreFigures]:
        """Return the statistics of all visible stores. The processes read at the same time."""
        wait = self._begin(self._to_all(ListFigures()), statistics.BUDGET_S + ANSWER_S)
        stores = read_own()
        self._figures = self._figures | wait()
        stores += [one for part in self._figures.values() for one in part if visible(one.store_id)]
        return sorted(stores, key=lambda store: store.store_id)

    def collect_samples(self, first_reads_s: float) -> list[StoreSample]:
        """Return the samples of the other processes' stores."""
        requests = self._to_all(ListSamples(first_reads_s))
        answers = self._begin(requests, statistics.BUDGET_S + ANSWER_S)()
        return [sample for samples in answers.values() for sample in samples]

    def collect_summaries(self, store_ids: list[str]) -> dict[str, StoreSummary]:
        """Ask the other processes for the summaries of the stores that they own."""
        groups = self._group_by_owner(store_ids).items()
        requests = {number: SummarizeStores(tuple(ids), only_own=True) for number, ids in groups}
        answers = self._begin(requests)()
        return {id_: summary for answer in answers.values() for id_, summary in answer.items()}

    def collect_holds(self, request: ListHolds) -> list[tuple[str, int]]:
        """See `context.Siblings`."""
        if not self.own:
            return list_holds(self._node, request)
        if (holds := self._begin({0: request}, HOLDS_S)().get(0)) is None:
            raise Unavailable(
                "The server cannot check which events the projections still need, because its "
                "process 0 does not answer. No event was removed. Try again."
            )
        return holds

    def read_open_states(self, store_ids: Iterable[str]) -> dict[int, tuple[int, bytes]]:
        """See `context.Siblings`."""
        groups = self._group_by_owner(store_ids).items()
        answers = self._begin({n: p.ReadOpenStates(frozenset(ids)) for n, ids in groups})()
        return {key: state for states in answers.values() for key, state in states.items()}

    def answer_open_states(self, _: Any, request: p.ReadOpenStates) -> dict[int, tuple[int, bytes]]:
        """Answer `ReadOpenStates`."""
        states: dict[int, tuple[int, bytes]] = {}
        for runtime in filter(None, map(self._node.running, request.store_ids)):
            if runtime.files.is_open:
                with suppress(PyesdbError):  # the shipper reads the store itself
                    state = runtime.peek(progress.state, is_brief=True)
                    states[runtime.incarnation] = state.seq, state.chain
        return states

    # -- commits

    def _on_commit(self, store_id: str, _: object) -> None:
        if store_id == SYSTEM or not self.owns(store_id):
            self._unannounced.add(store_id)
            self._has_commits.set()

    def _keep_announcing(self) -> None:
        while self._has_commits.wait() and not self._closed.wait(ANNOUNCE_S):
            self._has_commits.clear()
            if not self.announce(to_silent=True):
                self._closed.wait(1.0)

    def announce(self, *, to_silent: bool = False) -> bool:
        """Wait until the other processes have followed all earlier commits. False if one fails.

        Requests do not wait for a silent process again, because they would fill all threads.
        """
        with self._announce_lock:
            pending = self._unannounced
            groups = self._group_by_owner([pending.pop() for _ in range(len(pending))])
            asked = groups.keys() - (() if to_silent else self._silent.copy())
            requests = {number: p.FollowCommits(frozenset(groups[number])) for number in asked}
            failed = groups.keys() - self._begin(requests)().keys()
            for number in (failed & asked) - self._silent:
                self._silent.add(number)
                logger.warning(
                    "Process %d does not answer, so it lacks the latest changes.", number
                )
            for number in failed:
                pending.update(groups[number])
                self._has_commits.set()
            return not failed

    def follow(self, request: p.FollowCommits) -> list[str]:
        """Answer `FollowCommits`. Returns the ids of the stores that were removed."""
        node = self._node
        for store_id in request.store_ids:
            node.watch.on_sibling_commit(store_id)
        if SYSTEM not in request.store_ids:
            return []
        node.system.poll()  # ends the connections of removed tokens
        node.refresh()
        records, position = node.catalog.changed_after(self._catalog_position)
        for record in records:
            node.refresh_closed(record.store_id)
        self._catalog_position = position
        return [record.store_id for record in records if not record.exists]

    def close(self) -> None:
        """Close the connections. Later requests get no answer, without waiting."""
        self._closed.set()
        self._has_commits.set()
        for connection in self._connections.values():
            self._thread.run(connection.close())
        self._thread.stop()
