"""A model of the catalog: one log with compare-and-set, and a replica of it on each node."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgspec

from pyesdb.engine.node.catalog import nodes as n
from pyesdb.engine.node.catalog.catalog import Change
from pyesdb.engine.node.catalog.nodes import PlacementRules
from pyesdb.model.errors import Unavailable, WrongExpectedVersion
from pyesdb.model.members import MemberList

STORES = {1: 3, 2: 3, 3: 1, 4: 1}
"""The number of replicas of each store, by incarnation."""


class StoreRecord(NamedTuple):
    store_id: str
    incarnation: int
    ready: bool = True
    exists: bool = True


RECORDS = {f"shop-{number}": StoreRecord(f"shop-{number}", number) for number in STORES}


class CatalogState(NamedTuple):
    """The catalog after one entry of its log."""

    members: n.MembersRecord
    nodes: dict[str, n.NodeRecord]

    def after(self, changes: Sequence[Change]) -> CatalogState:
        """Return the next state. Raises WrongExpectedVersion."""
        members, nodes = self.members, dict(self.nodes)
        for stream, version, kind, data in changes:
            name = stream.removeprefix(n.PREFIX)
            record = members if stream == n.MEMBERS_STREAM else nodes.get(name)
            if version != (actual := record.version if record else -1):
                raise WrongExpectedVersion("", stream=stream, expected=version, actual=actual)
            if stream == n.MEMBERS_STREAM:
                members = n.MembersRecord(version + 1, msgspec.convert(data, MemberList))
            else:
                nodes[name] = n.NodeRecord(version + 1, kind == n.DRAINED)
        return self._replace(members=members, nodes=nodes)

    @property
    def drained(self) -> frozenset[str]:
        return frozenset([name for name, node in self.nodes.items() if node.drained])


class CatalogReplica:
    """One node's catalog. It stands for both `Node.catalog` and `Node.system`."""

    def __init__(
        self,
        log: list[CatalogState],
        position: int,
        has_log: Callable[[], bool],
        place_by: Callable[[PlacementRules], None],
        commit: Callable[[CatalogState], None],
    ) -> None:
        self._log, self.position = log, position
        self._has_log, self._place_by, self._commit = has_log, place_by, commit
        place_by(self.placement())

    @property
    def state(self) -> CatalogState:
        return self._log[self.position]

    def catch_up(self, _timeout_s: float = 0.0) -> None:
        if not self._has_log():
            raise Unavailable("The catalog's log does not answer.")
        if self.position != len(self._log) - 1:
            self.position = len(self._log) - 1
            self._place_by(self.placement())

    def append(self, changes: Sequence[Change]) -> None:
        self.catch_up()
        self._commit(self.state.after(changes))
        self.catch_up()

    def append_one(self, *change: Any) -> None:
        self.append([change])

    def members(self) -> n.MembersRecord:
        return self.state.members

    def nodes(self) -> dict[str, n.NodeRecord]:
        return dict(self.state.nodes)

    def zone(self, _name: str) -> n.ZoneRecord:
        return n.ZoneRecord()

    def records(self) -> dict[str, StoreRecord]:
        return RECORDS

    def placement(self) -> PlacementRules:
        replicas = {store: count for store, count in STORES.items() if count == 1}
        return PlacementRules(self.state.drained, {}, replicas, {}, self.state.members.members)
