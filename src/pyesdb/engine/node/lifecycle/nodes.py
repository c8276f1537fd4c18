"""Records a cluster's members, and each node's drain state and zone, in the catalog."""

from collections.abc import Mapping

import msgspec

from pyesdb.engine.node.catalog import nodes as n
from pyesdb.engine.node.catalog.catalog import Change, append_change, append_together
from pyesdb.engine.node.context import Context
from pyesdb.model.members import MemberList


def record_members(
    node: Context,
    previous: n.MembersRecord,
    members: MemberList,
    drained: Mapping[str, bool],
    drains: Mapping[str, n.NodeRecord],
) -> None:
    """Record a list of members, together with the drain state of the nodes in `drained`.

    Raises WrongExpectedVersion if the recorded list differs from `previous`, or if the drain state
    of one of these nodes differs from `drains`.
    """
    data = msgspec.to_builtins(members)
    changes: list[Change] = [(n.MEMBERS_STREAM, previous.version, n.MEMBERS_CHANGED, data)]
    for name, is_drained in sorted(drained.items()):
        if (record := drains.get(name)) or is_drained:
            kind = n.DRAINED if is_drained else n.RETURNED
            changes.append((n.PREFIX + name, record.version if record else -1, kind, {}))
    append_together(node.system, changes)


def set_drained(node: Context, name: str, *, drained: bool) -> None:
    """Record whether the node `name` is drained, which moves its stores to other nodes."""

    def change(record: n.NodeRecord | None) -> tuple[str, dict[str, object]] | None:
        if (record is not None and record.drained) == drained:
            return None
        return n.DRAINED if drained else n.RETURNED, {}

    append_change(node.system, n.PREFIX + name, lambda: node.catalog.nodes().get(name), change)


def set_zone(node: Context, name: str, zone: str) -> None:
    """Record the zone of the node `name`; "" for none."""

    def change(record: n.ZoneRecord) -> tuple[str, dict[str, object]] | None:
        return None if record.zone == zone else (n.ZONE_CHANGED, {"zone": zone})

    append_change(node.system, n.ZONE_PREFIX + name, lambda: node.catalog.zone(name), change)
