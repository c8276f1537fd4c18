"""Restores a whole database from a directory of backups or from a bucket, or plans that restore.

Invariant: existing data in the target is never changed, so an interrupted restore can be repeated.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Protocol

import pyesdb
from pyesdb.engine.node.backups.catalog_record import CatalogRecord
from pyesdb.engine.shipping.parallel import map_ahead
from pyesdb.engine.shipping.replay import scale_to_second_half
from pyesdb.model.continuous_backup import PlannedStore, RestoredStore
from pyesdb.model.names import SYSTEM
from pyesdb.operations.restore_catalog import CatalogRestore, Outcome
from pyesdb.operations.restore_records import select_failures
from pyesdb.operations.taken_ids import WantedStore

OnProgress = Callable[[int, int], None]
_LISTINGS = 16
"""How many stores a dry run lists at the same time."""


@dataclass
class RestoreReport:
    """The result of restoring many stores. The failure of one store does not stop the others."""

    written: datetime
    """When the bucket last received a change."""
    stores: list[RestoredStore] = field(default_factory=list[RestoredStore])
    errors: dict[str, pyesdb.PyesdbError] = field(default_factory=dict[str, pyesdb.PyesdbError])
    """The errors by store id. If "$system" has one, stores, templates or tokens may be missing."""
    catalog: Outcome = field(default_factory=Outcome)
    """The restored templates and access tokens, and the warnings about the whole database."""


class Source(Protocol):
    """The backups of a database, chosen for one target."""

    report: RestoreReport
    """Has the source's own errors and warnings. `restore_all` adds the results."""
    record: CatalogRecord | None
    store_ids: list[str]

    def describe(self, store_id: str) -> WantedStore:
        """Describe a store without downloading it."""
        ...

    def plan(self, store_id: str) -> PlannedStore:
        """Predict the restore of a store, or of "$system". Any thread may call this."""
        ...

    def preload_each(self, store_ids: list[str]) -> Iterator[str]:
        """Yield each id for a call of `fetch`."""
        ...

    def fetch(
        self, store_id: str, on_progress: OnProgress | None
    ) -> AbstractContextManager[tuple[Path, RestoredStore]]:
        """Provide a store's backup file during a block. Reports the first half of the progress."""
        ...

    def record_start(self) -> None:
        """Record in the target that its restore has begun."""
        ...

    def record_end(self) -> None:
        """Record in the target that its restore has finished, unless `report` has a failure."""
        ...


def restore_all(
    db: pyesdb.Database,
    source: Source,
    *,
    dry_run: bool = False,
    on_progress: OnProgress | None = None,
    on_store: Callable[[RestoredStore], None] | None = None,
) -> list[PlannedStore]:
    """Restore the templates, tokens and stores, and fill `source.report`.

    A dry run changes and verifies nothing, and returns what a restore would create.
    """
    report, missing = source.report, dict[str, WantedStore]()
    restore = CatalogRestore(db, source.record, report.catalog)
    if not dry_run:
        source.record_start()
        restore.begin()
    for store_id in source.store_ids:
        with collect_error(report.errors, store_id):
            restore.check_unused(wanted := source.describe(store_id))
            missing[store_id] = wanted
    if dry_run:
        return _plan_each(source, [SYSTEM, *missing] if source.record else [*missing])
    for number, store_id in enumerate(source.preload_each([*missing])):
        progress = scale_progress(on_progress, number, len(missing))
        with collect_error(report.errors, store_id):
            with source.fetch(store_id, progress) as (path, restored):
                restore.restore_file(path, missing[store_id], scale_to_second_half(progress))
            report.stores.append(restored)
            if on_store is not None:
                on_store(restored)
    with collect_error(report.errors, SYSTEM):
        source.record_end()  # first, because `finish` may end the connection
        restore.finish(has_failures=bool(select_failures(report.errors)))
    return []


def _plan_each(source: Source, store_ids: list[str]) -> list[PlannedStore]:
    errors: dict[str, pyesdb.PyesdbError] = {}

    def plan(store_id: str) -> PlannedStore | None:
        with collect_error(errors, store_id):
            return source.plan(store_id)

    planned = list(filter(None, map_ahead(plan, store_ids, _LISTINGS)))
    source.report.errors.update(sorted(errors.items()))
    return planned


@contextmanager
def collect_error(errors: dict[str, pyesdb.PyesdbError], store_id: str) -> Generator[None]:
    """Record a block's error, so that the failure of one store does not stop the others."""
    try:
        yield
    except pyesdb.PyesdbError as error:
        errors[store_id] = error.with_traceback(None)  # its frames may hold a whole download


def scale_progress(on_progress: OnProgress | None, number: int, count: int) -> OnProgress | None:
    """Wrap `on_progress` for the store `number` of `count` stores."""
    return on_progress and (lambda done, total: on_progress(number * total + done, count * total))
