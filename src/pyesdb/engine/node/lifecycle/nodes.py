"""Records a cluster node's drain state and zone in the catalog. Both changes are idempotent."""

from pyesdb.engine.node.catalog import nodes as n
from pyesdb.engine.node.catalog.catalog import append_change, append_to_catalog
from pyesdb.engine.node.context import Context
from pyesdb.model.errors import WrongExpectedVersion


def set_drained(node: Context, name: str, *, drained: bool) -> None:
    """Record whether the node `name` is drained, which moves its stores to other nodes."""

    def change(record: n.NodeRecord | None) -> tuple[str, dict[str, object]] | None:
        if (record is not None and record.drained) == drained:
            return None
        return n.DRAINED if drained else n.RETURNED, {}

    append_change(node.system, n.PREFIX + name, lambda: node.catalog.nodes().get(name), change)


def set_zone(node: Context, name: str, zone: str) -> None:
    """Record the zone of the node `name`; "" for none."""
    while (record := node.catalog.zone(name)).zone != zone:
        stream, data = n.ZONE_PREFIX + name, {"zone": zone}
        try:
            append_to_catalog(node.system, stream, record.version, n.ZONE_CHANGED, data)
        except WrongExpectedVersion:
            continue
        return
