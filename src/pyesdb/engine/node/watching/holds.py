"""Decides which projections of a connected worker hold a scavenge back, and at which position.

Invariants:
- A worker holds only stores that its token may write to, so a reader cannot block an erasure.
- A projection that does not advance holds for at most `STUCK_S`, measured by this node's clock.
"""

import time
from math import inf

from pyesdb.engine.node.watching.feed import Feed
from pyesdb.model.calls.administration import ListHolds
from pyesdb.model.calls.worker_reports import ProjectionProgress, ServedStore, WorkerIdentity

STUCK_S = 60.0
"""A projection holds nothing once it has been behind at the same checkpoint for this long."""


class WorkerHolds:
    """Tracks since when the projections of one worker have not advanced."""

    def __init__(self) -> None:
        self._stalls: dict[str, list[float]] = {}
        """For each store with a problem: since when each projection has waited (monotonic)."""

    def on_reported(self, store: ServedStore, previous: ServedStore | None) -> None:
        """Restart the time of each projection that has advanced or has just fallen behind."""
        stalls = self._stalls.pop(store.store_id, None)
        if not store.has_problem:
            return
        now = time.monotonic()
        started = [now if progress.waiting_since else inf for progress in store.projections]
        if stalls and previous and previous.incarnation == store.incarnation:
            for index, progress in enumerate(store.projections):
                if progress.waiting_since and (
                    progress.checkpoint == previous.projections[index].checkpoint
                ):
                    started[index] = min(stalls[index], now)
        self._stalls[store.store_id] = started

    def forget(self, store_id: str) -> None:
        """Forget a store that the worker no longer reports."""
        self._stalls.pop(store_id, None)

    def find(
        self, request: ListHolds, feed: Feed, identity: WorkerIdentity, store: ServedStore | None
    ) -> list[tuple[str, int]]:
        """Return the name and the checkpoint of each projection that holds the requested store.

        Until the worker reports a checkpoint, it may need all events of a store that it selects.
        """
        store_id, selection, now = request.store_id, feed.request, time.monotonic()
        is_selected = store_id.startswith(selection.prefix) and set(selection.tags) <= request.tags
        if not (is_selected and feed.rights.may_write(store_id)):
            return []
        count = len(identity.projections)
        if store is not None and store.incarnation == request.incarnation:
            reports, stalls = store.projections, self._stalls.get(store_id, [inf] * count)
        else:
            reports = [ProjectionProgress()] * count
            stalls = self._stalls.setdefault(store_id, [now] * count)
        return [
            (name, progress.checkpoint or 0)
            for (name, _), progress, since in zip(
                identity.projections, reports, stalls, strict=True
            )
            if progress.failure is None and now < since + STUCK_S
        ]
