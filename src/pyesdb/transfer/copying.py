"""`copy_events` copies events directly from one store to another."""

from collections.abc import Callable

import pyesdb
from pyesdb.transfer import engine
from pyesdb.transfer.results import ImportResult
from pyesdb.transfer.sources import StoreEvents


def copy_events(
    source: pyesdb.Store,
    target: pyesdb.Store,
    *,
    select: pyesdb.Selector | None = None,
    after: int = 0,
    before: int | None = None,
    source_id: str | None = None,
    keep_versions: bool = False,
    batch: int = engine.BATCH,
    on_progress: Callable[[int, int], None] | None = None,
) -> ImportResult:
    """Copy events from one store to another, in order and exactly once.

    Hidden events (truncated, expired, or in a deleted stream) are left out. A later deletion in
    `source` is not carried over to `target`. Ids, types, data, metadata, tags, content types and
    times are kept; versions, positions and `created` are new.

    A repeated call resumes after the stored events. A copy has the same tracking name as an import
    of an export with the same selection, so each can resume the other. The call also raises the
    errors of `Store.read_all` and `Store.append_many`.

    Args:
        source: The store to read.
        target: The store to append to. It may be in another database.
        select: Only the events that match.
        after: Only the events past this position.
        before: Only the events before this position.
        source_id: The name under which `target` tracks its progress; see `import_events`.
        keep_versions: The events keep their versions; see `import_events`.
        batch: The maximum number of events in one transaction.
        on_progress: Called with (position, head) of `source`.

    Raises:
        RequestError: Both are the same store.
        SourceConflict: The source's name was used for other events, or the target has events that
            a restore has removed from the source.
        TrackingConflict: Another copy or import of the source is running.
    """
    engine.check_batch_size(batch)
    source_info, target_info = source.info(), target.info()
    if _identify_store(source_info) == _identify_store(target_info):
        raise pyesdb.RequestError(f"Store {source_info.store_id!r} cannot be copied into itself.")
    reader = StoreEvents(source, select and source.resolve(select), after, before)
    target = target.plain()
    return engine.run(target, reader, source_id, batch, on_progress, keep_versions=keep_versions)


def _identify_store(store: pyesdb.StoreInfo) -> object:
    """Return the values that identify a store. A server hides `data_dir` from some clients."""
    return store.config.data_dir, store.store_id, store.incarnation, store.created
