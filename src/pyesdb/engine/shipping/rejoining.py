"""Decides whether a node whose directory is older than its backup may continue its packs.

Such a node has no receipts for its last packs, exactly like a node in a copy of the whole cluster.
The other nodes tell the two apart: only in the original do they still have their own receipts.

Invariant: a node continues only if most nodes have written the last pack of their own name, and
the cluster has every change that the bucket has. The second test catches a copy whose other nodes
have had nothing to ship. It compares hash chains, because a copy soon has as many entries.
"""

from collections.abc import Callable, Mapping
from itertools import pairwise

from pyesdb.engine.node.node import Node
from pyesdb.engine.shipping.history import History, Point
from pyesdb.engine.shipping.local_stores import LocalStores
from pyesdb.engine.shipping.objects import Index
from pyesdb.engine.shipping.packing import lacks_receipt

CollectReceipts = Callable[[], Mapping[str, Mapping[str, int] | None]]
"""Returns the receipts of each other node, or None for a node that does not vouch for this one."""


def may_rejoin(
    node: Node, name: str, index: Index, stores: LocalStores, collect_receipts: CollectReceipts
) -> bool:
    """Whether the packs of node `name` come from this cluster. Raises PyesdbError.

    The index must be older than the receipts, because a node saves a receipt before its upload.
    """
    replication, others = node.replication, collect_receipts()
    passed = sum(
        receipts is not None and not lacks_receipt(index, other, receipts)
        for other, receipts in others.items()
    )
    if replication is None or 2 * passed <= 1 + len(others):
        return False
    if index.catalog is not None and index.catalog.position > node.catalog.count()[1]:
        return False
    stores.scan()
    for key, history in index.stores.items():
        if not history.spans:
            continue
        end, is_own = history.spans[-1].end, history.node == name
        if _has_gap_since(history, index.complete_until.get(name, 0)):
            return False  # another node of a copy may have replaced this node's span
        if not node.catalog.is_ready(key):
            if is_own and history.descriptions and history.exists_at(None):
                return False
        elif end.seq > replication.fetch_last_entry(key) or (
            is_own and replication.keeps(key) and not _has_passed(stores, key, end)
        ):
            return False
    return True


def _has_gap_since(history: History, time: int) -> bool:
    """Whether a span has begun since `time`, for another reason than a new key."""
    return any(new.since >= time and new.key == old.key for old, new in pairwise(history.spans))


def _has_passed(stores: LocalStores, incarnation: int, end: Point) -> bool:
    """Whether the local replica has the state `end`, or its journal continues from that state."""
    store = stores.all.get(incarnation)
    if store is None or (state := stores.read_state(store)) is None:
        return False
    return state.chain == end.chain or bool(store.read_after(end, state, 1))
