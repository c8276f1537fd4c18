"""`import_events` imports events from a file into a store."""

import os
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from datetime import tzinfo
from os import PathLike

from msgspec.structs import replace

import pyesdb
from pyesdb.transfer import engine, export_format
from pyesdb.transfer.csv_and_json import HeaderlessFile, detect_format
from pyesdb.transfer.dry_run import DryStore
from pyesdb.transfer.errors import InvalidExport, SourceConflict
from pyesdb.transfer.files import PathOrFile
from pyesdb.transfer.layout import Layout
from pyesdb.transfer.order import OrderCheck
from pyesdb.transfer.overlap import Overlap
from pyesdb.transfer.reading import LineReader
from pyesdb.transfer.repeats import (
    DeduplicatedFile,
    SealMismatch,
    conflict,
    refuse_changed_start,
    refuse_stored_start,
)
from pyesdb.transfer.results import ImportResult
from pyesdb.transfer.sources import ExportFile


def import_events(
    store: pyesdb.Store,
    source: PathOrFile,
    *,
    source_id: str | None = None,
    allow_partial: bool = False,
    encoding: str | None = None,
    columns: Mapping[str, str | Sequence[str]] | None = None,
    ignore_columns: Collection[str] = (),
    metadata_columns: Collection[str] = (),
    data_columns: Collection[str] = (),
    escaped: bool = False,
    time_zone: str | tzinfo | None = None,
    keep_versions: bool = False,
    keep_created: bool = False,
    dry_run: bool = False,
    batch: int = engine.BATCH,
    on_progress: Callable[[int, int], None] | None = None,
) -> ImportResult:
    """Import a file's events in order. Repeating the import never stores an event twice.

    Ids, types, data, metadata, tags, content types and times are kept; versions, positions and
    `created` are new by default. Before anything is stored, a path is checked: an export against
    its digest, and another file for the order of its versions. The call also raises the errors of
    `Store.append_many`.

    Without `source_id`, dumps of a table with a `position` may overlap. Each row is stored once.

    Args:
        store: The store to import into.
        source: A path or a binary file object. It is an export, or has events like the output of
            `pyesdb read --json`, CloudEvents, or the export of another event store. It may be JSON
            Lines, a JSON array or CSV, compressed or not; the content determines the format.
        source_id: The name under which the store tracks its progress. By default, it is the
            export's name (store, history, selection), else a name derived from the first event.
        allow_partial: Accept a truncated export.
        encoding: For text that is not Unicode, such as "cp1252".
        columns: Maps fields of an event to the file's columns, as in {"stream": "aggregate_id"}.
            The fields are stream, type, data, data_base64, metadata, tags, content_type, id, time,
            created, version and position. A list of columns for the stream is joined with "-".
        ignore_columns: The columns to leave out.
        metadata_columns: The columns to add to each event's metadata, under their names.
        data_columns: The columns that form each event's data, if the file has no data.
        escaped: The file is tab-separated text with backslash escapes, as MySQL and PostgreSQL's
            COPY write it.
        time_zone: The zone of the times that have none, such as "UTC" or "Europe/Berlin".
        keep_versions: The events of an export keep their versions, also in truncated streams.
        keep_created: Take `created` from the file's `created`, or else from its time, so that reads
            as of a time, `max_age` and consumers see the events' real age. A time is moved by up to
            five minutes if it would decrease or be in the future. A larger difference is refused.
            This needs the right `manage`.
        dry_run: Read the whole file and compare it with the target, but store and create nothing.
        batch: The maximum number of events in one transaction.
        on_progress: Called with (bytes done, bytes total). The total is 0 if it is unknown.

    Raises:
        InvalidExport: The file is damaged, or has another format. Events before the error are
            stored: call again with the corrected file.
        TruncatedExport: The file's end is missing.
        SourceConflict: The source's name was used for other events, or the target has events that
            a restore has removed from the source.
        TrackingConflict: Another import of the source is running.
        WrongExpectedVersion: With `keep_versions`, an event cannot get its version.
    """
    engine.check_batch_size(batch)
    store = store.plain()
    layout = Layout(
        columns,
        ignore_columns,
        time_zone,
        metadata_columns=metadata_columns,
        data_columns=data_columns,
        escaped=escaped,
    )
    dry_store = DryStore(store) if dry_run else None
    try:
        result = _import_file(
            dry_store.as_store() if dry_store else store,
            source,
            layout,
            source_id=source_id,
            allow_partial=allow_partial,
            encoding=encoding,
            keep_versions=keep_versions,
            keep_created=keep_created,
            batch=batch,
            on_progress=on_progress,
        )
    except InvalidExport as error:
        if dry_run and error.stored:
            error.stored = 0
            error.add_note("That is what the real import would do. This dry run stored nothing.")
        raise
    if dry_store is None:
        return result
    return replace(result, dry_run=True, first_events=tuple(dry_store.first_events))


def _import_file(
    store: pyesdb.Store,
    source: PathOrFile,
    layout: Layout,
    *,
    source_id: str | None,
    allow_partial: bool,
    encoding: str | None,
    keep_versions: bool,
    keep_created: bool,
    batch: int,
    on_progress: Callable[[int, int], None] | None,
) -> ImportResult:
    is_checked = False
    refusal = None
    warnings: tuple[str, ...] = ()
    if isinstance(source, (str, PathLike)) and os.path.isfile(source):
        warnings = _check_file(source, encoding, layout, keep_created=keep_created)
        is_checked = True
        if source_id is None:
            with LineReader(source, encoding) as lines:
                if isinstance(events := open_events(lines, layout), HeaderlessFile):
                    refusal = _postpone(refuse_changed_start, store, events)
    rewind = _make_rewinder(source)
    for thorough in (False, True):
        order = OrderCheck(layout, keep_created=keep_created)
        with LineReader(source, encoding) as lines, closing(order):
            events = open_events(lines, layout, allow_partial=allow_partial)
            if keep_versions and not isinstance(events, ExportFile):
                raise pyesdb.RequestError(
                    "Versions can be kept only for an export of pyesdb. Nothing was stored. Import "
                    "this file without that option."
                )
            if isinstance(events, HeaderlessFile):
                if source_id is None and not layout.is_default:
                    refusal = refusal or _postpone(refuse_stored_start, store, events)
                overlap = None
                if source_id is None and _has_positions(events):
                    name = events.names[0]
                    overlap = Overlap(store, name, keep_created=keep_created, refusal=refusal)
                events = DeduplicatedFile(
                    store,
                    events,
                    None if is_checked else order,
                    thorough=thorough,
                    keep_created=keep_created,
                    overlap=overlap,
                )
            try:
                result = engine.run(
                    store,
                    events,
                    source_id,
                    batch,
                    on_progress,
                    keep_versions=keep_versions,
                    keep_created=keep_created,
                )
            except SealMismatch:
                if rewind is None:
                    name = source_id or events.names[0]
                    raise conflict(name, store.tracked(name) or 0, _CHANGED) from None
            else:
                warnings += order.warnings
                warnings += events.list_warnings() if isinstance(events, DeduplicatedFile) else ()
                return replace(result, warnings=result.warnings + warnings)
        rewind()
    raise AssertionError("Unreachable: an import with thorough=True cannot raise SealMismatch.")


_CHANGED = "its first events are different now, or there are fewer"


def _has_positions(file: HeaderlessFile) -> bool:
    return file.first_row.numbers.position is not None


def _postpone(
    check: Callable[[pyesdb.Store, HeaderlessFile], None], store: pyesdb.Store, file: HeaderlessFile
) -> SourceConflict | None:
    """Run a check. If the file may be another dump of a table, return its error instead."""
    try:
        check(store, file)
    except SourceConflict as error:
        if not _has_positions(file):
            raise
        return error
    return None


def _make_rewinder(source: PathOrFile) -> Callable[[], object] | None:
    """Return a function that rewinds the source, or None if it can be read only once."""
    if isinstance(source, (str, PathLike)):
        return (lambda: None) if os.path.isfile(source) else None
    try:
        start = source.tell() if source.seekable() else None
    except (AttributeError, OSError, ValueError):
        return None
    return None if start is None else lambda: source.seek(start)


def check_format(path: str | PathLike[str], encoding: str | None, layout: Layout) -> None:
    """Raise InvalidExport or TruncatedExport if a file does not begin like a file of events."""
    with LineReader(path, encoding) as lines:
        open_events(lines, layout)


def _check_file(
    path: str | PathLike[str], encoding: str | None, layout: Layout, *, keep_created: bool
) -> tuple[str, ...]:
    """Refuse a modified export, or another file whose events are out of order. Return warnings."""
    with LineReader(path, encoding) as lines:
        events = open_events(lines, layout)
        if isinstance(events, ExportFile):
            events.check()
            return ()
        try:
            with closing(OrderCheck(layout, keep_created=keep_created)) as order:
                events.check_all(order)
        except InvalidExport as error:
            if not error.options:
                error.add_note("Nothing was stored.")
            raise
        return events.warnings + order.warnings


def open_events(
    lines: LineReader, layout: Layout, *, allow_partial: bool = True
) -> ExportFile | HeaderlessFile:
    """Detect a file's format from its first bytes."""
    if lines.begins_with(b"["):
        return HeaderlessFile(lines, detect_format(lines, b"", layout), layout)
    first = next((line for line in lines if not line.isspace()), b"")
    if not first.startswith(export_format.HEADER_KEY):
        return HeaderlessFile(lines, detect_format(lines, first, layout) if first else None, layout)
    if not layout.is_default:
        raise pyesdb.RequestError(
            "An export of pyesdb has one store, and fixed fields. Nothing was stored. Import it "
            "without the options for tenants, columns and time zones."
        )
    return ExportFile(lines, first, allow_partial=allow_partial)
