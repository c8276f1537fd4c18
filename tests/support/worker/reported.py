"""A worker that exists only in its node's registry, and reports what a test tells it to."""

import os
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

import pyesdb
from pyesdb.api.for_workers import get_watched_backend
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.watching.feed import Feed, Rights
from pyesdb.model.calls import worker_reports as w
from pyesdb.model.calls.administration import RemoveProjection
from pyesdb.model.calls.feeds import FeedRequest

NOW = datetime(2030, 1, 1, tzinfo=UTC)


def release_projections(db: pyesdb.Database, *names: str) -> None:
    """Let a scavenge pass these projections, until a worker records them again."""
    for name in names:
        with suppress(pyesdb.NotFound):
            get_watched_backend(db).administer(RemoveProjection(name, "", (), is_declared=False))


class ReportedWorker:
    """A running worker with one projection."""

    def __init__(
        self,
        db: pyesdb.Database,
        projection: str = "counts",
        *,
        prefix: str = "",
        tags: tuple[str, ...] = (),
        may_write: bool = True,
    ) -> None:
        self.registry = node_of(db).feeds.workers
        rights = Rights("worker", lambda _: True, lambda _: may_write)
        request = FeedRequest(prefix, tags, b"", b"", None)
        self.feed = Feed(os.urandom(16), request, rights, lambda: None)
        identity = w.WorkerIdentity("w", "", "host", 1, "", NOW, (), ((projection, 0),))
        self.registry.on_opened(self.feed, w.WorkerReport(identity))

    def report(self, store: Any, checkpoint: int | None, **fields: Any) -> None:
        progress = w.ProjectionProgress(checkpoint, **fields)
        served = w.ServedStore(store.id, store.info().incarnation, (progress,))
        self.registry.record(self.feed, w.WorkerReport(None, [served]), leaves=False)
