"""`Worker`: runs the turns on a pool of threads."""

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from os import PathLike

import pyesdb
from pyesdb.api.for_workers import database_types
from pyesdb.api.sync.consumer import run_threads
from pyesdb.model.durations import seconds
from pyesdb.projections import Projection
from pyesdb.projections.target import Target
from pyesdb.runtime.concurrency.blocking import finish
from pyesdb.runtime.concurrency.signals import SyncWaiter
from pyesdb.worker.all_stores import OnProgress
from pyesdb.worker.base import BaseWorker
from pyesdb.worker.lag import list_behind, list_frozen, total_lag
from pyesdb.worker.rebuilds import rebuild_stores
from pyesdb.worker.retiring import remove_subscriptions
from pyesdb.worker.status import StoreLag

Source = pyesdb.Database | str | PathLike[str] | None


class Worker(BaseWorker):
    """Runs consumers and projections for every store, including the stores created later.

    `database` is an open database, or a target for `pyesdb.open` that the worker opens for each
    run (None: PYESDB_URL or PYESDB_DATA_DIR). The methods that run the worker accept another
    database. The worker serves the stores whose ids begin with `prefix` and that have all `tags`.
    It opens the stores with `types`, by default those of the database. At most `concurrency`
    handlers run at once, each on a thread. With `record_cause`, the store that a consumer gets
    gives each new event a `causation_id` and a `correlation_id`, as `NewEvent.caused_by` does.

    The server's console shows the worker under `name` (None: the program's name), and with
    `release`, which is the version of your application.
    """

    def __init__(
        self,
        database: Source = None,
        *,
        prefix: str = "",
        tags: Iterable[str] = (),
        types: "pyesdb.EventTypes | None" = None,
        concurrency: int = 8,
        record_cause: bool = False,
        name: str | None = None,
        release: str | None = None,
    ) -> None:
        if types is None and isinstance(database, pyesdb.Database):
            types = database_types(database)
        super().__init__(
            prefix, tags, types, concurrency, record_cause=record_cause, name=name, release=release
        )
        self._database = self._check_database(database, pyesdb.Database)

    def projection(self, projection: Projection, *, into: Target) -> None:
        """Run a projection for every store.

        `into` is a function that returns the read model for a store's id, or one read model for all
        stores: a path, a `postgresql://` address, a pool or an engine.
        """
        self._add_projection(projection, into)

    def run(self, database: Source = None) -> None:
        """Serve the stores until `stop`, SIGTERM or Ctrl-C, then finish the events in flight.

        An error in one store does not end the run; see `status`. While the server is unreachable,
        the worker waits. Raises DatabaseClosed, AccessDenied if the token is refused, and
        NewerFormat if the server is too old for workers.
        """
        self._run_loops(database, None)

    def run_until_idle(self, database: Source = None, *, timeout: pyesdb.Duration = 30) -> None:
        """For tests: handle all events that are due, including the events that handlers append.

        Raises the first error of a handler, whose event then stays unhandled. Raises
        DeadlineExceeded if work remains after `timeout` seconds.
        """
        self._run_loops(database, seconds(timeout, "timeout"))

    def rebuild(
        self,
        name: str,
        database: Source = None,
        *,
        store_id: str | None = None,
        on_progress: OnProgress | None = None,
        keep_going: bool = False,
        outdated: bool = False,
    ) -> list[str]:
        """Rebuild the projection `name` for one store after the other; see `Projection.rebuild`.

        Workers may keep running. `on_progress(done, total)` counts stores. An error ends the
        rebuild, and leaves the remaining read models unchanged. With `keep_going`, only the failing
        stores stay unchanged, and SomeStoresFailed names them at the end. An unreachable server
        that stores share still ends the rebuild.

        With `outdated`, only the stores are rebuilt that `behind` lists as outdated or without a
        version. That raises ProjectionSuperseded if a higher version has run. A frozen store
        without a checkpoint is left out, and named in a warning, unless it is `store_id`.

        With `store_id`, only that store is rebuilt. Otherwise the result lists the stores that are
        gone, but still have a checkpoint in a rebuilt read model; see `Projection.forget`.
        """
        with self._open_database(database) as db:
            return finish(
                rebuild_stores(
                    self.resolved(db),
                    name,
                    db,
                    store_id,
                    on_progress,
                    keep_going=keep_going,
                    outdated=outdated,
                )
            )

    def lag(self, name: str, database: Source = None) -> int:
        """Return how many events the consumer or projection `name` has left, in all stores.

        Events count until they are examined, even if they are not selected. If another release has
        skipped an event, all events from there on count until a rebuild. Deferred events, parked
        events and frozen stores do not count. This reads every store, so the worker may run in
        another process. Raises what `Projection.status` raises.
        """
        with self._open_database(database) as db:
            return finish(total_lag(self.resolved(db), name, db))

    def behind(
        self, name: str, database: Source = None, *, on_progress: OnProgress | None = None
    ) -> list[StoreLag]:
        """List the stores in which the consumer or projection `name` is not up to date, by id.

        Such a store has a lag, an error, or rows that a lower or an unknown version has built. It
        is an error if a consumer does not fit its subscription. A frozen store is listed only for a
        projection's error or version. Like `lag`, this reads every store, and needs no running
        worker. `on_progress(done, total)` counts stores. It raises an error only if the database is
        missing, or a server that stores share is unreachable.
        """
        with self._open_database(database) as db:
            return finish(list_behind(self.resolved(db), name, db, on_progress))

    def frozen_stores(self, database: Source = None) -> list[str]:
        """List the frozen stores with this worker's prefix and tags. Their lag is not measured."""
        with self._open_database(database) as db:
            return finish(list_frozen(self, db))

    def remove_consumer(
        self,
        name: str,
        database: Source = None,
        *,
        on_progress: OnProgress | None = None,
        discard_pending: bool = False,
    ) -> list[str]:
        """Remove a deleted consumer's subscription from all stores. Returns the ids that had it.

        First stop all workers that still have the consumer, because they would create it again.
        Nothing is removed if this worker declares or replaces `name` (RequestError), or no store
        has it (SubscriptionNotFound). ConflictError is raised if a worker that the server knows
        declares it, if events are in flight, or, without `discard_pending`, if events are deferred
        or parked. Frozen stores keep the subscription, and are named in a warning. SomeStoresFailed
        is raised after the other stores are done.
        """
        with self._open_database(database) as db:
            return finish(
                remove_subscriptions(
                    self.resolved(db), name, db, on_progress, discard_pending=discard_pending
                )
            )

    def _open_database(
        self, database: Source, *, create: bool = False
    ) -> AbstractContextManager[pyesdb.Database]:
        source = (
            self._database if database is None else self._check_database(database, pyesdb.Database)
        )
        if isinstance(source, pyesdb.Database):
            return nullcontext(source)
        return pyesdb.open(source, create=create)

    def _run_loops(self, database: Source, timeout_s: float | None) -> None:
        with (
            self._open_database(database, create=True) as db,
            self._start_run(db, SyncWaiter, timeout_s) as run,
        ):
            run_threads([partial(finish, loop) for loop in run.loops()], run.stop)
