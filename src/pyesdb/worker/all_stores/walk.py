"""Runs an operation on one store after another, and decides which errors abort it."""

import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

from pyesdb.api.for_workers import EitherDatabase, EitherStore, get_watched_backend
from pyesdb.model.errors import DatabaseClosed, Ended, Forked, StoreNotFound, StoreRemoved
from pyesdb.projections.checkpoints.failures import describe_error
from pyesdb.projections.read_models.interface import iter_causes, unwrap_error
from pyesdb.runtime.concurrency.blocking import result_of
from pyesdb.worker.all_stores import SomeStoresFailed
from pyesdb.worker.declaration import Declaration, Plan, ProjectionPlan

OnProgress = Callable[[int, int], None]

TRACEBACKS_MAX = 10
"""Only the first errors keep their tracebacks, because each one holds a batch of events."""


def combine_errors(label: str, errors: Mapping[str, Exception], total: int) -> SomeStoresFailed:
    """Build the error that lists all failed stores. `label` begins its message."""
    first_id, first_error = next(iter(errors.items()))
    summary = SomeStoresFailed(
        f"{label} has failed for {len(errors):,} of {total:,} stores: {', '.join(errors)}. "
        f"It is complete for the others. In {first_id!r}: {describe_error(first_error)}",
        errors=dict(errors),
    )
    summary.__cause__ = first_error
    return summary


def _is_postgres_down(error: Exception) -> bool:
    """Whether psycopg could not connect, or has lost its connection."""
    psycopg = sys.modules.get("psycopg")
    cause = unwrap_error(error)
    if psycopg is None or not isinstance(cause, psycopg.OperationalError):
        return False
    return getattr(cause, "sqlstate", None) is None


class StoreWalk:
    """Visits stores one by one for an operation, and closes each store afterwards."""

    def __init__(
        self, worker: Declaration, database: EitherDatabase, plan: Plan | None = None
    ) -> None:
        self._worker = worker
        self._database = database
        self._plan = plan

    async def run(
        self,
        store_ids: Sequence[str],
        visit: Callable[[EitherStore], Awaitable[None]],
        *,
        keep_going: bool,
        label: str,
        on_progress: OnProgress | None = None,
    ) -> dict[str, Exception]:
        """Visit the stores, and return their errors. Skips stores that were removed meanwhile.

        Without `keep_going`, or if all other stores would fail too, the first error is raised.
        """
        errors: dict[str, Exception] = {}
        report_progress: OnProgress = on_progress or (lambda _done, _total: None)
        report_progress(0, len(store_ids))
        for index, store_id in enumerate(store_ids):
            try:
                await visit(self._database.store(store_id, types=self._worker.types))
            except StoreNotFound, StoreRemoved:
                pass
            except Exception as error:
                if not keep_going or self._is_fatal(error, store_id, store_ids[index - 1]):
                    note = f". It had failed for: {', '.join(errors)}" if errors else ""
                    progress = (
                        f" {label} has stopped after {index} of {len(store_ids)} stores, and has "
                        f"not reached those with later ids{note}"
                    )
                    error.add_note(
                        f"In store {store_id!r}.{progress if len(store_ids) > 1 else ''}"
                    )
                    raise
                errors[store_id] = error
                if len(errors) > TRACEBACKS_MAX:
                    for cause in iter_causes(error):
                        cause.__traceback__ = None
            await result_of(get_watched_backend(self._database).close_files(store_id))
            report_progress(index + 1, len(store_ids))
        return errors

    def _is_fatal(self, error: Exception, store_id: str, other_id: str) -> bool:
        """Whether the operation was stopped, or a server that the other stores need is down."""
        if isinstance(error, (DatabaseClosed, Forked)) or type(error) is Ended:
            return True
        if isinstance(self._plan, ProjectionPlan) and _is_postgres_down(error):
            with suppress(Exception):  # the application's `into` may fail for the other store
                return bool(self._plan.into(store_id) == self._plan.into(other_id))
        return not get_watched_backend(self._database).is_connected
