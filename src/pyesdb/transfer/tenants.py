"""`import_tenants` divides one table into a store for each tenant.

It first checks the whole file, and sorts the events by tenant into a temporary file. Then it plans
the batches of all stores, and fills one store after the other. So the batches are large however the
tenants alternate.
"""

from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from datetime import tzinfo
from functools import partial
from hashlib import blake2b
from itertools import chain, islice, takewhile
from typing import Any, Literal

from msgspec.structs import replace

import pyesdb
from pyesdb.model.error_text import SEE_ERRORS, named
from pyesdb.model.names import SCHEDULE_PREFIX
from pyesdb.transfer import engine, export_format
from pyesdb.transfer.cells import Row
from pyesdb.transfer.csv_and_json import HeaderlessFile, derive_event_id
from pyesdb.transfer.errors import SourceConflict
from pyesdb.transfer.files import PathOrFile
from pyesdb.transfer.importing import (
    Progress,
    add_findings,
    noting_that_nothing_was_stored,
    open_events,
    to_spelling_mark,
)
from pyesdb.transfer.layout import Layout, to_store_id
from pyesdb.transfer.limits import check_room
from pyesdb.transfer.plan import PREVIEW_EVENTS, Plan
from pyesdb.transfer.reading import InputLines, open_input
from pyesdb.transfer.repeats import StoredEventCheck
from pyesdb.transfer.results import ImportedStore, ImportResult
from pyesdb.transfer.sources import EventSource, SourceEvent
from pyesdb.transfer.spool import open_spool
from pyesdb.transfer.tenant_rows import RowsByTenant, Tenant
from pyesdb.transfer.tracking import advance

_OWNER = "import-tenant"
"""A store tracks a digest of its tenant's name under this name."""
_STOPPED = "The import stopped at store {!r}, and continues if you repeat it."


def import_tenants(
    db: pyesdb.Database,
    source: PathOrFile,
    *,
    store_by: str,
    prefix: str = "",
    template: str | None = None,
    columns: Mapping[str, str | Sequence[str]] | None = None,
    ignore_columns: Collection[str] = (),
    metadata_columns: Collection[str] = (),
    data_columns: Collection[str] = (),
    escaped: bool | None = None,
    null: str | None = None,
    data_as: Literal["text", "bytea"] | None = None,
    date_order: Literal["dmy", "mdy"] | None = None,
    time_zone: str | tzinfo | None = None,
    keep_created: bool | None = None,
    source_id: str | None = None,
    encoding: str | None = None,
    dry_run: bool = False,
    batch: int = engine.BATCH,
    on_progress: Callable[[int, int], None] | None = None,
) -> ImportResult:
    """Import a table with a column for the tenant, and create a store for each tenant.

    The whole file is checked and compared with the stores before a store is created. The call needs
    temporary disk space of about twice the file's uncompressed size. Repeating it, also with a
    later dump of the table, stores only the new rows. If the rows are in the order of their
    `position`, a later dump may begin at the last imported row. The call also raises the errors of
    `Database.create_store` and `Store.append_many`, with a note that names the store.

    Args:
        db: The database to import into.
        source: A path or a binary file object, as in `import_events`, but no export.
        store_by: The column that has the tenant, or a path into a column's JSON.
        prefix: A store's id is this prefix and the tenant in lower case, without outer spaces.
        template: The template for the new stores.
        columns: Maps fields of an event to the file's columns; see `import_events`.
        ignore_columns: The columns to leave out.
        metadata_columns: The columns to add to each event's metadata, under their names.
        data_columns: The columns that form each event's data, if the file has no data.
        escaped: Whether a backslash in CSV begins an escape; see `import_events`.
        null: The unquoted text that means a missing value in CSV.
        data_as: What a string in the data is; see `import_events`.
        date_order: The order of day, month and year in a date such as 01/02/2024.
        time_zone: The zone of the times that have none, such as "UTC" or "Europe/Berlin".
        keep_created: Whether `created` comes from the file; see `import_events`.
        source_id: The name under which each store tracks the table, by default "table". A second
            table for the same stores needs its own name.
        encoding: For text that is not Unicode, such as "cp1252".
        dry_run: Read the whole file and compare it with the target, but store and create nothing.
        batch: The maximum number of events in one transaction.
        on_progress: Called with (steps done, steps total).

    Returns:
        The sums for all stores, and the counts of each store in `stores`.

    Raises:
        InvalidExport: The file cannot be read, is out of order, or has a tenant that cannot get a
            store id of its own. Nothing was stored.
        SourceConflict: A store has another tenant's events, or the file contradicts an earlier one,
            or rows may be missing between the two files.
        TrackingConflict: Another import of the table is running.
    """
    engine.check_batch_size(batch)
    if not store_by:
        raise pyesdb.RequestError("store_by must be the name of a column.")
    layout = Layout(
        columns,
        ignore_columns,
        time_zone,
        store_by,
        prefix,
        metadata_columns=metadata_columns,
        data_columns=data_columns,
        escaped=escaped,
        null=null,
        data_as=data_as,
        date_order=date_order,
    )
    name = "table" if source_id is None else source_id
    progress = Progress(on_progress)
    with ExitStack() as stack:
        rows = RowsByTenant(stack.enter_context(open_spool()))
        read = partial(_read_file, layout=layout, keep_created=bool(keep_created))
        with open_input(source, encoding) as opened, noting_that_nothing_was_stored():
            file = read(opened.open(progress.on_read), rows)
            existing = db.list_stores().keys() & rows.tenants.keys()
            mark = to_spelling_mark(file, name)
            renamed = _find_renamed(db, rows, existing, name, mark) if file.spellings else ()
            renamed_rows = RowsByTenant(stack.enter_context(open_spool())) if renamed else rows
            if renamed:
                read(opened.open(), renamed_rows, snake_case=True)
        imported_to = 0
        start = min((t.first_numbers.position or 0 for t in rows.tenants.values()), default=0)
        for store_id in sorted(existing):
            _check_owner(db.store(store_id), rows.tenants[store_id])
            _refuse_unfinished(db.store(store_id), name, start)
            imported_to = max(imported_to, db.store(store_id).tracked(f"{name}:position") or 0)
        _refuse_gap(name, rows, layout, imported_to)
        stand_in = None
        if new_stores := rows.tenants.keys() - existing:
            check_room(db, new_stores)
            limits = _read_limits(db, template)
            stand_in = stack.enter_context(pyesdb.open(":memory:")).create_store("new", **limits)
        spool = stack.enter_context(open_spool())
        plans: dict[str, Plan] = {}
        for store_id in sorted(rows.tenants):
            saved = renamed_rows if store_id in renamed else rows
            tenant = saved.tenants[store_id]
            store = (
                stand_in if stand_in and store_id not in existing else db.store(store_id).plain()
            )
            with _adding_note(f"The import was refused at store {store_id!r}."):
                events = _TenantEvents(store, saved, tenant, name, keep_created=bool(keep_created))
                transfer = engine.Transfer(store, events, None, batch, keep_created=keep_created)
                plans[store_id] = Plan(transfer, spool, store_id)
        if dry_run:
            results = {store_id: plan.predict() for store_id, plan in plans.items()}
        else:
            _begin_stores(db, plans, rows, existing, template, name)
            for store_id, plan in plans.items():
                if file.spellings and plan.events and store_id not in renamed:
                    advance(plan.transfer.store, mark, 1)
            results = _fill_stores(plans, progress)
            _pass_repeats(plans, rows, file, f"{name}:position")
    result = add_findings(_sum_up(name, rows, results, existing), file)
    return replace(result, dry_run=dry_run)


def _find_renamed(
    db: pyesdb.Database, rows: RowsByTenant, existing: set[str], name: str, mark: str
) -> set[str]:
    """Return the stores whose keys are in snake case. If there are any, new stores follow them."""
    begun = {
        store.id
        for store in map(db.store, existing)
        if store.tracked(f"{name}:position") or store.tracked(f"{name}:rows")
    }
    marked = {store_id for store_id in existing if db.store(store_id).tracked(mark)}
    return rows.tenants.keys() - marked if begun - marked else set()


def _read_limits(db: pyesdb.Database, template: str | None) -> dict[str, Any]:
    """Return the limits that a template gives to a new store."""
    if template is None:
        return {}
    settings = db.templates().get(template)
    if settings is None:
        raise pyesdb.RequestError(f"There is no template {template!r:.60}. Save it first.")
    return {key: value for key, value in settings.items() if key.startswith("max_")}


def _begin_stores(
    db: pyesdb.Database,
    plans: Mapping[str, Plan],
    rows: RowsByTenant,
    existing: Collection[str],
    template: str | None,
    name: str,
) -> None:
    """Create all stores, and mark the positions that each expects, before any gets an event."""
    for store_id, plan in plans.items():
        with _adding_note(_STOPPED.format(store_id)):
            if store_id not in existing:
                store = db.create_store(store_id, exist_ok=True, template=template)
                plan.transfer.replace_stand_in(store.plain())
            store, tenant = plan.transfer.store, rows.tenants[store_id]
            if not _check_owner(store, tenant):
                store.append(None, [], tracking=(_OWNER, _digest_name(tenant)))
            if plan.events and (first := tenant.first_numbers.position):
                advance(store, f"{name}:from", first)
                advance(store, f"{name}:to", tenant.last_position or first)


def _fill_stores(plans: Mapping[str, Plan], progress: Progress) -> dict[str, ImportResult]:
    results: dict[str, ImportResult] = {}
    total = sum(plan.events for plan in plans.values())
    stored = 0

    def report(events: int, done: int, batches: int) -> None:
        progress.on_stored(stored + events * done // batches, total)

    for store_id, plan in plans.items():
        with _adding_note(_STOPPED.format(store_id)):
            results[store_id] = plan.run(partial(report, plan.events))
        report(plan.events, 1, 1)
        stored += plan.events
    progress.on_stored(1, 1)
    return results


def _pass_repeats(
    plans: Mapping[str, Plan], rows: RowsByTenant, file: HeaderlessFile, cursor: str
) -> None:
    """Move the cursors past repeats, which a later dump may have without their first rows."""
    for store_id, plan in plans.items():
        position = file.repeated_to.get(rows.tenants[store_id].name)
        if position and plan.transfer.store.tracked(cursor):
            advance(plan.transfer.store, cursor, position)


def _read_file(
    lines: InputLines,
    rows: RowsByTenant,
    *,
    layout: Layout,
    keep_created: bool,
    snake_case: bool = False,
) -> HeaderlessFile:
    """Check the file, and add its events to `rows`."""
    file = open_events(lines, layout, keep_created=keep_created, snake_case=snake_case)
    if not isinstance(file, HeaderlessFile):
        raise TypeError("Unreachable: an export is refused if it has a layout.")
    for _, row in file.rows(None):
        if row is None:
            continue
        store_id = to_store_id(layout.prefix, row.tenant)
        tenant = rows.add(store_id, row)
        if tenant.name != row.tenant:
            raise lines.invalid(
                f"the tenants {tenant.name!r} and {row.tenant!r} would both get the store "
                f"{store_id!r}: give one of them another name"
            )
    rows.flush()
    return file


@contextmanager
def _adding_note(note: str) -> Generator[None]:
    try:
        yield
    except pyesdb.PyesdbError as error:
        error.add_note(note)
        raise


def _digest_name(tenant: Tenant) -> int:
    return 1 + int.from_bytes(blake2b(tenant.name.encode(), digest_size=7).digest())


def _check_owner(store: pyesdb.Store, tenant: Tenant) -> bool:
    """Return True for the tenant's store, and False for an unused one. Raises SourceConflict."""
    head = store.read_all(backwards=True, limit=1, consistency="linearizable", hidden=True).head
    owner = store.tracked(_OWNER)
    if owner != _digest_name(tenant) and (owner or not _has_only_ticks(store, head)):
        raise SourceConflict(
            f"Store {store.id!r} is in use, but no import has assigned it to the tenant "
            f"{tenant.name!r}. " + named("has_remedy", "Use another prefix, or remove the store."),
            source=_OWNER,
            position=head,
        )
    return owner is not None


def _has_only_ticks(store: pyesdb.Store, head: int) -> bool:
    """Whether a store is unused, although a worker's schedules may have appended to it."""
    if not store.stats().streams:  # a scavenge may have freed ticks
        return True
    with store.read_all(before=head + 1, system=True, hidden=True) as events:
        ticks = takewhile(lambda event: event.stream.startswith(SCHEDULE_PREFIX), events)
        return sum(1 for _ in ticks) == head


def _refuse_unfinished(store: pyesdb.Store, name: str, start: int) -> None:
    """Refuse a dump that begins after a row that an interrupted import has not stored."""
    cursor = store.tracked(f"{name}:position") or 0
    if cursor >= (store.tracked(f"{name}:to") or 0) or store.tracked(f"{name}:rows"):
        return
    if start > max(cursor + 1, store.tracked(f"{name}:from") or 0):
        raise SourceConflict(
            f"An import into store {store.id!r} was interrupted, and this file begins too late to "
            "have the missing rows. Nothing was stored. "
            + named("has_remedy", "Finish it first, by repeating it with its file."),
            source=name,
            position=cursor,
        )


def _refuse_gap(name: str, rows: RowsByTenant, layout: Layout, imported_to: int) -> None:
    """Refuse a later dump that does not reach back to the imported rows."""
    if not imported_to:
        return
    first = min((t.first_numbers for t in rows.tenants.values()), key=lambda n: n.position or 0)
    if (first.position or 0) > imported_to + 1:
        column = layout.column_of(first.fields[2])
        raise SourceConflict(
            f"The file begins at {column} {first.position}, but its tenants were imported only up "
            f"to {imported_to}, so rows may be missing. Nothing was stored. "
            + named("has_remedy", f"Dump the rows with {column} >= {imported_to}."),
            source=name,
            position=imported_to,
        )


class _TenantEvents(EventSource):
    """One tenant's rows as an event source.

    Their positions are the table's own, if those increase. Otherwise the rows are counted, under
    another name. Each row up to the tracked position must be in the store, with the same content.
    """

    def __init__(
        self,
        store: pyesdb.Store,
        rows: RowsByTenant,
        tenant: Tenant,
        name: str,
        *,
        keep_created: bool,
    ) -> None:
        self._keep_created = keep_created
        self._store, self._rows, self._tenant = store, rows, tenant
        by_position, by_count = f"{name}:position", f"{name}:rows"
        self._is_counted = tenant.last_position is None or bool(store.tracked(by_count))
        self.names: tuple[str, ...] = (by_count if self._is_counted else by_position,)
        if self._is_counted and (position := store.tracked(by_position)):
            raise _conflict(by_position, position, "these rows have no increasing positions")

    def events(self, resume_at: int, source: str) -> Iterator[SourceEvent]:
        """Yield the events after a position, once the earlier events were found in the store."""
        lookup = StoredEventCheck(
            self._store, partial(_conflict, source), keeps_created=self._keep_created
        )
        for count, (row, size) in enumerate(self._rows.read(self._tenant), 1):
            position = count if self._is_counted else row.position
            key = f"{self._tenant.name}\n{row.stream}\n{row.version}"
            id_ = None if row.own_id else derive_event_id(source, position, key.encode())
            event = export_format.to_event(row.record, id_)
            if position <= resume_at:
                expected = Row(row.stream, event, own_id=True, recorded=row.created)
                lookup.add(position, expected, size)
                self.skipped += 1
                continue
            if count == self.skipped + 1:
                lookup.finish()
            yield SourceEvent(position, row.stream, event, size, None, row.created)
        lookup.finish()


def _conflict(source: str, position: int, reason: str) -> SourceConflict:
    remedy = "Correct the file."
    if source.endswith(":rows"):
        remedy = "Its first dump had no increasing positions, so each must have all rows."
    return SourceConflict(
        f"The tenant was imported before, up to {position} or further ({source!r}), but {reason}. "
        "Nothing was stored. " + named("has_remedy", f"{remedy} {SEE_ERRORS}"),
        source=source,
        position=position,
    )


def _warn_of_late_start(rows: RowsByTenant, existing: Collection[str]) -> tuple[str, ...]:
    """Return a warning if a new store seems to have only the end of its tenant's history."""
    for store_id, tenant in sorted(rows.tenants.items()):
        if store_id not in existing and (version := tenant.first_numbers.version or 0) > 1:
            warning = (
                f"The new store {store_id!r} begins with version {version} of a stream. If the "
                "table has earlier rows, remove the new stores and import a complete dump."
            )
            return (warning,)
    return ()


def _sum_up(
    name: str, rows: RowsByTenant, results: Mapping[str, ImportResult], existing: Collection[str]
) -> ImportResult:
    parts = results.values()
    warnings = tuple(dict.fromkeys(text for part in parts for text in part.warnings))
    warnings += _warn_of_late_start(rows, existing)
    previews = chain.from_iterable(part.first_events for part in parts)
    return ImportResult(
        name,
        events=sum(part.events for part in parts),
        skipped=sum(part.skipped for part in parts),
        duplicates=sum(part.duplicates for part in parts),
        position=rows.count,
        warnings=warnings if parts else ("The file has no rows. Check that the dump succeeded.",),
        adjusted=sum(part.adjusted for part in parts),
        redated=sum(part.redated for part in parts),
        first_events=tuple(islice(previews, PREVIEW_EVENTS)),
        stores=tuple(
            ImportedStore(store_id, rows.tenants[store_id].name, part.events, part.skipped)
            for store_id, part in results.items()
        ),
    )
