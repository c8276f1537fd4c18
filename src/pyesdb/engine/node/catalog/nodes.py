"""Cluster nodes in the catalog: two streams for each node, and one for the member list.

    $members        MembersChanged, with the whole list
    $node-<name>    NodeDrained -> NodeReturned, and drained again
    $zone-<name>    NodeZoneChanged

A node without these streams accepts stores and has no zone.
"""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from pyesdb.model.events import RecordedEvent
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.members import MemberList

PREFIX = "$node-"
DRAINED, RETURNED = "NodeDrained", "NodeReturned"
ZONE_PREFIX = "$zone-"
ZONE_CHANGED = "NodeZoneChanged"
MEMBERS_STREAM, MEMBERS_CHANGED = "$members", "MembersChanged"


class MembersRecord(msgspec.Struct, frozen=True):
    """The members of the cluster; None if they were never recorded."""

    version: int = -1
    members: MemberList | None = None


class NodeRecord(msgspec.Struct, frozen=True):
    """Whether a node is drained, which moves its stores to the other nodes."""

    version: int
    drained: bool
    position: int = POSITION_MAX
    """The event's position. A drained node gets no store with a higher incarnation."""


class ZoneRecord(msgspec.Struct, frozen=True):
    """The zone of a node; "" for none."""

    version: int = -1
    zone: str = ""


def to_members_record(event: RecordedEvent) -> MembersRecord:
    """The members after an event of `$members`."""
    return MembersRecord(event.version, msgspec.json.decode(event.data, type=MemberList))


def next_record(event: RecordedEvent) -> NodeRecord:
    """The state of a node after an event of its stream."""
    return NodeRecord(event.version, event.type == DRAINED, event.position)


class PlacementRules(NamedTuple):
    """The catalog's rules for placing stores, which are the same on all nodes."""

    drained: frozenset[str] = frozenset()
    """The nodes on which no stores are placed."""
    zones: Mapping[str, str] = frozendict()
    """The zone of each node that has one."""
    replicas: Mapping[int, int] = frozendict()
    """The setting `replicas` of each store that sets it, by incarnation."""
    raft_groups: Mapping[int, str] = frozendict()
    """Each store's `raft_group`. The catalog updates this in place, so do not iterate over it."""
    members: MemberList | None = None
    """The recorded members; None until the first list is recorded."""
