"""Decides whether a node whose directory was set back may continue its sequence of packs.

Such a node has no receipts for its last packs, exactly like a node in a copy of the whole cluster.
The other nodes tell the two apart: only in the original do they still have their own receipts.

Invariant: a node continues only if most nodes have written the last pack of their own name, and
the cluster has every change that the bucket has. The second test catches a copy whose other nodes
have had nothing to ship.
"""

from collections.abc import Callable, Mapping

from pyesdb.engine.node.node import Node
from pyesdb.engine.shipping.packing import lacks_receipt
from pyesdb.engine.shipping.view import BucketView

CollectReceipts = Callable[[], Mapping[str, Mapping[str, int] | None]]
"""Returns the receipts of each other node, or None for a node that does not report them."""


def is_in_original(node: Node, view: BucketView, collect_receipts: CollectReceipts) -> bool:
    """Whether the cluster has written the packs of `view`. Raises Unavailable.

    The view must be older than the receipts, because a node saves a receipt before its upload.
    """
    index, replication, others = view.index, node.replication, collect_receipts()
    passed = sum(
        receipts is not None and not lacks_receipt(index, name, receipts)
        for name, receipts in others.items()
    )
    if replication is None or 2 * passed <= 1 + len(others):
        return False
    if index.catalog is not None and index.catalog.position > node.catalog.count()[1]:
        return False
    return all(
        span.end.seq <= replication.fetch_last_entry(key)
        for key in index.stores
        if node.catalog.is_ready(key) and (span := view.newest_span(key))
    )
