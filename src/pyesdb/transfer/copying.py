"""`copy_events` copies events directly from one store to another."""

from collections.abc import Callable
from typing import Literal

from msgspec.structs import replace

import pyesdb
from pyesdb.transfer import engine
from pyesdb.transfer.errors import SourceConflict
from pyesdb.transfer.export_format import EVENTS
from pyesdb.transfer.plan import Plan
from pyesdb.transfer.results import ImportResult
from pyesdb.transfer.sources import StoreEvents
from pyesdb.transfer.spool import open_spool
from pyesdb.transfer.tracking import to_mark
from pyesdb.transfer.transforming import Transform


def copy_events(
    source: pyesdb.Store,
    target: pyesdb.Store,
    *,
    select: pyesdb.Selector | None = None,
    after: int = 0,
    before: int | None = None,
    source_id: str | None = None,
    transform: Transform | None = None,
    keep_versions: bool | None = None,
    keep_created: bool | None = None,
    limits: Literal["keep", "drop"] | None = None,
    custom_metadata: Literal["keep", "drop"] | None = None,
    subscriptions: Literal["leave"] | None = None,
    decisions: Literal["leave"] | None = None,
    batch: int = engine.BATCH,
    on_progress: Callable[[int, int], None] | None = None,
) -> ImportResult:
    """Copy events from one store to another, in order and exactly once.

    Hidden events (truncated, expired, or in a deleted stream) are left out. A later deletion in
    `source` is not carried over to `target`. It keeps what `import_events` keeps of an export,
    and checks all events before it stores one. Meanwhile they wait in a temporary file.

    If one store was restored or copied from the other, a copy without `select`, `after` and
    `transform` leaves out the events that both have. If `target` has lost some of them, the copy
    is refused. With a `source_id`, it stores them again, unless they may have been erased.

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
        transform: Called with each event. It returns the event to keep it, None to drop it, a
            `NewEvent` to replace it, a pair (stream, event) to move it, or a list of these.
            A `NewEvent` without a time gets the original's time. Without an id, it gets the
            original's id if it is the only result, and otherwise an id that is derived from it.
            After an interruption, the function is called again for the events that were not stored.
        keep_versions: Whether the events keep their versions. By default they do, unless there is
            a `select` or a `transform`.
        keep_created: Whether the events keep their `created`; see `import_events`.
        limits: Whether streams "keep" or "drop" their limits; see `import_events`.
        custom_metadata: Whether streams "keep" or "drop" their custom metadata. By default they
            keep it. A first copy needs it if such a stream is renumbered, or with a `transform`.
        subscriptions: "leave" accepts that `target` lacks the subscriptions of `source`, so its
            consumers handle the events again. Only the first copy needs it.
        decisions: "leave" accepts that `target` lacks the effect ids of `source`, and the hidden
            events that its selectors see. Only the first copy needs it.
        batch: The maximum number of events in one transaction.
        on_progress: Called with (position, head) of `source`.

    Raises:
        RequestError: Both are the same store, or the copy needs one of the choices above.
        SourceConflict: The source's name was used for other events, or the target has events that
            a restore has removed from the source.
        TrackingConflict: Another copy or import of the source is running.
    """
    engine.check_batch_size(batch)
    source_info, target_info = source.info(), target.info()
    if _identify_store(source_info) == _identify_store(target_info):
        raise pyesdb.RequestError(f"Store {source_info.store_id!r} cannot be copied into itself.")
    if transform is not None and not callable(transform):
        raise pyesdb.RequestError(f"transform must be a function, not {transform!r:.60}.")
    if select is not None:
        select = source.resolve(select)
    reader = StoreEvents(source, select, after, before, transform)
    target = target.plain()
    transfer = engine.Transfer(
        target,
        reader,
        source_id,
        batch,
        keep_versions=keep_versions,
        keep_created=keep_created,
        limits=limits,
        custom_metadata=custom_metadata,
        subscriptions=subscriptions,
        decisions=decisions,
        is_transformed=transform is not None,
    )

    def report(batches: int, _: int) -> None:
        if on_progress is not None:
            on_progress(plan.get_position(batches), reader.progress()[1])

    with open_spool() as spool:
        plan = Plan(transfer, spool, target.id)
        warnings = ()
        if transfer.checks_decisions:
            warnings = _check_hidden_events(source, reader, is_repair=transform is not None)
        if transform is not None and source_id is not None:
            _bind_source_id(target, source_id, reader.names[0])
        result = plan.run(report)
    if on_progress is not None:
        on_progress(*reader.progress())
    return replace(result, warnings=result.warnings + warnings)


def _check_hidden_events(
    source: pyesdb.Store, reader: StoreEvents, *, is_repair: bool
) -> tuple[str, ...]:
    """Refuse a repair whose target would decide otherwise. Return the warnings of another copy."""
    types = source._types  # pyright: ignore[reportPrivateUsage]
    uses_tags = reader.has_tags or (types is not None and types.tagged_names)
    if not (uses_tags and (reader.truncated or engine.has_lost_events(source, EVENTS))):
        return ()
    stream = reader.truncated[0] if reader.truncated else EVENTS
    loss = f"the hidden events of {stream!r}, so a selector's state would miss them"
    if is_repair:
        raise pyesdb.RequestError(
            f"The target would lack {loss}. Nothing was stored. Keep deciding in the source. "
            "If the target takes no commands, add decisions='leave'."
        )
    return (f"The target lacks {loss}. To move a store, restore its backup.",)


def _bind_source_id(target: pyesdb.Store, source_id: str, origin: str) -> None:
    """Record which source a name stands for, because transformed events cannot prove that."""
    mark = to_mark("copy-origin", f"{origin} {source_id}")
    if target.tracked(mark):
        return
    if position := target.tracked(source_id):
        raise SourceConflict(
            f"The source name {source_id!r} was used for another store or selection, or without a "
            "transform. Nothing was stored. Give this copy its own source name.",
            source=source_id,
            position=position,
        )
    target.append(None, [], tracking=(mark, 1))


def _identify_store(store: pyesdb.StoreInfo) -> object:
    """Return the values that identify a store. A server hides `data_dir` from some clients."""
    return store.config.data_dir, store.store_id, store.incarnation, store.created
