"""Stores that share a stream, on nodes of this process."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any
from uuid import uuid4

from pyesdb import NewEvent, OutcomeUnknown, StreamState, Unavailable
from pyesdb.cluster.admin.vanished_streams import VanishedStreamWatch
from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.ports import LOOPBACK
from pyesdb.embedded.database import node_of
from pyesdb.engine.log.periods import LogRecord
from tests.support.cluster.copies import are_equal
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.peers import with_others
from tests.support.waiting import until


def share(nodes: Nodes) -> None:
    """Let all periods begin in shared streams, until the nodes are closed."""
    for database in nodes.databases:
        periods: Any = node_of(database).periods
        periods.raft_group, periods.awake_max = "shared", 200


class Tenants:
    """Each store has the event 0 on all three nodes, from the shared stream `key`."""

    def __init__(self, nodes: Nodes, store_ids: Sequence[str] = ("bank", "shop", "mill")) -> None:
        self.nodes, self.store_ids = nodes, store_ids
        # otherwise this store may also move to a shared stream, after some seconds
        nodes.databases[0].update_store("default", raft_group="own")
        nodes.catch_up()
        share(nodes)
        create = nodes.databases[0].create_store
        self.incarnations = {name: create(name).info().incarnation for name in store_ids}
        self.append(0)
        self.check([0])
        (self.key,) = self.records.shared_streams()
        self.stream = f"{nodes.prefix}-{self.key}"

    def node(self, number: int = 0) -> Any:
        return node_of(self.nodes.databases[number])

    @property
    def records(self) -> Any:
        return self.node().periods.records

    @property
    def logs(self) -> Any:
        return self.nodes.replications[0]

    def record(self, store_id: str) -> LogRecord:
        return self.records.of(self.incarnations[store_id])

    def waiting(self) -> set[str]:
        """The stores that have a period in the stream."""
        stores = self.records.stores_in(self.key)
        return {name for name, incarnation in self.incarnations.items() if incarnation in stores}

    def upkeep(self, number: int = 0) -> VanishedStreamWatch:
        nodes: Any = self.nodes
        others = [Member(name, LOOPBACK, 0, 0) for name in nodes.names]
        del others[number]
        return VanishedStreamWatch(
            self.node(number), nodes.replications[number], with_others(nodes, others)
        )

    def append(self, version: int, *store_ids: str, node: int = 0) -> None:
        """Append an event once, by default to all stores. Repeat the call while there is no log."""
        expected = version - 1 if version else StreamState.NO_STREAM
        for store_id in store_ids or self.store_ids:
            event, is_stored = NewEvent("E", version, id=uuid4()), False
            while not is_stored:
                with suppress(Unavailable, OutcomeUnknown):
                    store = self.nodes.databases[node].store(store_id)
                    store.append("s", event, expected=expected, timeout=1)
                    is_stored = True

    def check(self, data: list[int], *store_ids: str) -> None:
        """Wait until the replicas are equal, and compare their events."""
        for store_id in store_ids or self.store_ids:
            until(lambda store_id=store_id: are_equal(self.nodes, store_id))
            for database in self.nodes.databases:
                assert [event.json() for event in database.store(store_id).read("s")] == data

    def retire(self) -> None:
        def is_retired() -> bool:
            self.records.retire([self.key], lambda _: None)
            return self.key not in self.records.listed.streams

        until(is_retired)

    def delete_stream(self) -> None:
        """The nodes notice that at once, as they would with the next write."""
        self.logs.streams.delete_stream(self.key)
        for logs in self.nodes.replications:
            logs._connection.call_soon(logs._receiver._on_reconnected)

    def open(self) -> None:
        self.nodes.open()
        share(self.nodes)
