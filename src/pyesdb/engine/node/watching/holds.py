"""Decides which projections of a connected worker hold a scavenge back, and at which position.

Invariant: a worker holds only stores that its token may write to, so a reader cannot block an
erasure.
"""

from pyesdb.engine.node.watching.feed import Feed
from pyesdb.model.calls.administration import ListHolds
from pyesdb.model.calls.worker_reports import ProjectionProgress, ServedStore, WorkerIdentity


def find_holds(
    request: ListHolds, feed: Feed, identity: WorkerIdentity, store: ServedStore | None
) -> list[tuple[str, int]]:
    """Return the name and the checkpoint of each projection that a scavenge should wait for.

    Until the worker reports a checkpoint, it may need all events of a store that it selects. A
    failing projection is left to its record, because waiting would not help.
    """
    store_id = request.store_id
    selection = feed.request
    is_selected = store_id.startswith(selection.prefix) and set(selection.tags) <= request.tags
    if not (is_selected and feed.rights.may_write(store_id)):
        return []
    if store is not None and store.incarnation == request.incarnation:
        reports = store.projections
    else:
        reports = [ProjectionProgress()] * len(identity.projections)
    return [
        (name, progress.checkpoint or 0)
        for (name, _), progress in zip(identity.projections, reports, strict=True)
        if progress.failure is None
    ]
