"""`import_events` imports events from a file into a store."""

from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import tzinfo
from os import PathLike
from typing import Literal

from msgspec.structs import replace

import pyesdb
from pyesdb.transfer import engine, export_format
from pyesdb.transfer.csv_and_json import HeaderlessFile, detect_format
from pyesdb.transfer.errors import InvalidExport
from pyesdb.transfer.files import PathOrFile
from pyesdb.transfer.layout import Layout
from pyesdb.transfer.plan import Plan
from pyesdb.transfer.reading import Input, InputLines, open_input
from pyesdb.transfer.repeats import DeduplicatedFile, SealMismatch, refuse_changed_start
from pyesdb.transfer.results import ImportResult
from pyesdb.transfer.sources import EventSource, ExportFile
from pyesdb.transfer.spool import open_spool
from pyesdb.transfer.table import TableDump, Unsorted
from pyesdb.transfer.tracking import advance, to_mark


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
    escaped: bool | None = None,
    null: str | None = None,
    data_as: Literal["text", "bytea"] | None = None,
    date_order: Literal["dmy", "mdy"] | None = None,
    time_zone: str | tzinfo | None = None,
    keep_versions: bool | None = None,
    keep_created: bool | None = None,
    limits: Literal["keep", "drop"] | None = None,
    custom_metadata: Literal["keep", "drop"] | None = None,
    subscriptions: Literal["leave"] | None = None,
    decisions: Literal["leave"] | None = None,
    dry_run: bool = False,
    batch: int = engine.BATCH,
    on_progress: Callable[[int, int], None] | None = None,
) -> ImportResult:
    """Import a file's events in order. Repeating the import never stores an event twice.

    Ids, types, data, metadata, tags, content types, times and `created` are kept. An export also
    gives its versions, deletions, snapshots and custom stream metadata. Positions are new.

    The whole input is checked and compared with the store before anything is stored. Meanwhile its
    events wait in a temporary file. Input with two readings is refused, and the error names the
    argument that decides. The call also raises the errors of `Store.append_many`.

    Dumps of a table with a `position` may overlap. A second table needs its own `source_id`.

    Args:
        store: The store to import into.
        source: A path or a binary file object. It is an export, or has events like the output of
            `pyesdb read --json`, CloudEvents, or the export of another event store. It may be JSON
            Lines, a JSON array or CSV, compressed or not; the content determines the format.
        source_id: The name under which the store tracks its progress. By default, it is the
            export's name (store, history, selection), "table" for a table with positions, and
            else a name derived from the first event.
        allow_partial: Accept a truncated export.
        encoding: For text that is not Unicode, such as "cp1252".
        columns: Maps fields of an event to the file's columns, as in {"stream": "aggregate_id"}.
            The fields are stream, type, data, data_base64, metadata, tags, content_type, id, time,
            created, version and position. A list of columns for the stream is joined with "-".
            A column may be a path into JSON, such as "payload.order_id". With
            {"stream": ""}, the events get no stream.
        ignore_columns: The columns to leave out.
        metadata_columns: The columns to add to each event's metadata, under their names.
        data_columns: The columns that form each event's data, if the file has no data.
        escaped: Whether a backslash in CSV begins an escape, as MySQL and PostgreSQL's COPY write
            it. This is needed only if both readings are valid, or to choose escapes.
        null: The unquoted text that means a missing value in CSV, such as "NULL" or "".
        data_as: What a string in the data is: a "text" that stays as it is, or a "bytea" of
            PostgreSQL if it has that form.
        date_order: The order of day, month and year in a date such as 01/02/2024.
        time_zone: The zone of the times that have none, such as "UTC" or "Europe/Berlin".
        keep_versions: Whether the events of an export keep their versions. By default they do,
            unless it is a selection. A stream that needs its snapshot is never renumbered.
        keep_created: Whether `created` comes from the file's `created`, or else from its time. By
            default it does for each event that has one, and True refuses the others. A time is
            moved by up to five minutes if it would decrease or be in the future. A larger
            difference is refused. This needs the right `manage`. False dates the events today.
        limits: Whether the streams of an export "keep" or "drop" their `max_age` and `max_count`.
            It is required if a stream has one that the target lacks.
        custom_metadata: Whether the streams of an export "keep" or "drop" their custom metadata.
            By default they keep it. A first import needs it if such a stream is renumbered.
        subscriptions: "leave" accepts that the target lacks the exported store's subscriptions, so
            its consumers handle the events again. Only a source's first import needs it.
        decisions: "leave" accepts that the target lacks the exported store's effect ids, so it
            stores a repeated command again. Only a source's first import needs it.
        dry_run: Read the whole file and compare it with the target, but store and create nothing.
        batch: The maximum number of events in one transaction.
        on_progress: Called with (steps done, steps total). Reading is the first half of the steps.

    Raises:
        InvalidExport: The file is damaged, has another format, or has two readings.
        TruncatedExport: The file's end is missing.
        SourceConflict: The source's name was used for other events, or the target has events that
            a restore has removed from the source.
        TrackingConflict: Another import of the source is running.
        WrongExpectedVersion: An event cannot keep its version.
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
        null=null,
        data_as=data_as,
        date_order=date_order,
    )
    progress = Progress(on_progress)

    def check_and_store(file: Input, *, thorough: bool) -> ImportResult:
        lines = file.open(progress.on_read)
        with open_spool() as spool:
            events = open_events(
                lines,
                layout,
                allow_partial=allow_partial,
                keep_created=bool(keep_created),
                snake_case=snake_case,
            )
            needs_export = keep_versions or "keep" in (limits, custom_metadata)
            if needs_export and not isinstance(events, ExportFile):
                raise pyesdb.RequestError(
                    "Versions, limits and custom metadata can be kept only for an export of "
                    "pyesdb. Nothing was stored. Import this file without that option."
                )
            reader = _to_reader(store, events, source_id, thorough=thorough)
            transfer = engine.Transfer(
                store,
                reader,
                None if isinstance(reader, TableDump) else source_id,
                batch,
                keep_versions=keep_versions,
                keep_created=keep_created,
                limits=limits,
                custom_metadata=custom_metadata,
                subscriptions=subscriptions,
                decisions=decisions,
                is_continued=isinstance(reader, TableDump) and reader.is_continued,
            )
            try:
                plan = Plan(transfer, spool, store.id)
            except (pyesdb.RequestError, pyesdb.ConflictError) as error:
                if isinstance(events, ExportFile) and not isinstance(error, InvalidExport):
                    events.check_rest()  # damage may be the cause, and needs another remedy
                raise
            if isinstance(events, HeaderlessFile) and plan.events and not dry_run:
                if events.spellings:
                    advance(store, to_spelling_mark(events, source_id), 1)
                if isinstance(reader, TableDump):
                    reader.begin()
            result = plan.predict() if dry_run else plan.run(progress.on_stored)
        progress.on_stored(1, 1)
        return result if isinstance(events, ExportFile) else add_findings(result, events)

    with open_input(source, encoding) as file, noting_that_nothing_was_stored():
        start = open_events(file.open(), layout)
        snake_case = False
        if isinstance(start, HeaderlessFile):
            if source_id is None and not start.has_positions:
                refuse_changed_start(store, start)
            if start.spellings and not store.tracked(to_spelling_mark(start, source_id)):
                earlier = open_events(file.open(), layout, snake_case=True)
                snake_case = _has_begun(store, earlier, source_id)
        with suppress(SealMismatch, Unsorted):
            return check_and_store(file, thorough=False)
        return check_and_store(file, thorough=True)


def to_spelling_mark(file: HeaderlessFile, source_id: str | None) -> str:
    """Return the name that says that a source's keys are stored as its CSV header has them."""
    default = "table" if file.has_positions else file.names[0]
    return to_mark("import-spelling", source_id or default)


def _has_begun(
    store: pyesdb.Store, events: ExportFile | HeaderlessFile, source_id: str | None
) -> bool:
    reader = _to_reader(store, events, source_id, thorough=False)
    if isinstance(reader, TableDump) and reader.is_continued:
        return True
    if source_id is not None and not isinstance(reader, TableDump):
        return bool(store.tracked(source_id))
    return any(map(store.tracked, reader.names))


def _to_reader(
    store: pyesdb.Store,
    events: ExportFile | HeaderlessFile,
    source_id: str | None,
    *,
    thorough: bool,
) -> EventSource:
    """A `thorough` reader assumes neither that a seal matches, nor that a dump is sorted."""
    if isinstance(events, ExportFile):
        return events
    if events.has_positions:
        return TableDump(store, events, source_id, is_sorted=not thorough)
    return DeduplicatedFile(store, events, source_id, thorough=thorough)


def add_findings(result: ImportResult, file: HeaderlessFile) -> ImportResult:
    """Add what the reading of a file has shown to a result."""
    return replace(
        result,
        duplicates=result.duplicates + file.repeats,
        warnings=result.warnings + file.warnings,
    )


@contextmanager
def noting_that_nothing_was_stored() -> Generator[None]:
    """Tell the caller of a refused file that the store is unchanged."""
    try:
        yield
    except InvalidExport as error:
        if not error.options:
            error.add_note("Nothing was stored.")
        raise


class Progress:
    """Reports reading as the first half of an import's steps, and storing as the second."""

    _STEPS = 1_000

    def __init__(self, on_progress: Callable[[int, int], None] | None) -> None:
        self._on_progress = on_progress
        self._done = 0

    def on_read(self, done: int, total: int) -> None:
        """Report the part of the input that was read. A second reading takes no step back."""
        self._done = max(self._done, self._STEPS * done // (total or 1))
        if self._on_progress is not None:
            self._on_progress(self._done, 2 * self._STEPS)

    def on_stored(self, done: int, total: int) -> None:
        """Report the part of the events that was stored."""
        self.on_read(total + done, total)


def check_format(path: str | PathLike[str], encoding: str | None, layout: Layout) -> None:
    """Raise InvalidExport or TruncatedExport if a file does not begin like a file of events."""
    with open_input(path, encoding) as file, noting_that_nothing_was_stored():
        open_events(file.open(), layout)


def open_events(
    lines: InputLines,
    layout: Layout,
    *,
    allow_partial: bool = True,
    keep_created: bool = False,
    snake_case: bool = False,
) -> ExportFile | HeaderlessFile:
    """Detect a file's format from its first bytes."""
    if lines.begins_with(b"["):
        documents = detect_format(lines, b"", layout)
        return HeaderlessFile(lines, documents, layout, keep_created=keep_created)
    first = next((line for line in lines if not line.isspace()), b"")
    if not first.startswith(export_format.HEADER_KEY):
        documents = detect_format(lines, first, layout) if first else None
        return HeaderlessFile(
            lines, documents, layout, keep_created=keep_created, snake_case=snake_case
        )
    if not layout.is_default:
        raise pyesdb.RequestError(
            "An export of pyesdb has one store, and fixed fields. Nothing was stored. Import it "
            "without the options for tenants, columns and time zones."
        )
    return ExportFile(lines, first, allow_partial=allow_partial)
