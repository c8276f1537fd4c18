"""`import_events` imports events from a file into a store."""

import os
from collections.abc import Callable
from os import PathLike

import pyesdb
from pyesdb.transfer import engine, export_format
from pyesdb.transfer.csv_and_json import HeaderlessFile, detect_format
from pyesdb.transfer.files import PathOrFile
from pyesdb.transfer.reading import LineReader
from pyesdb.transfer.repeats import DeduplicatedFile, SealMismatch, conflict, refuse_changed_start
from pyesdb.transfer.results import ImportResult
from pyesdb.transfer.sources import ExportFile


def import_events(
    store: pyesdb.Store,
    source: PathOrFile,
    *,
    source_id: str | None = None,
    allow_partial: bool = False,
    encoding: str | None = None,
    keep_versions: bool = False,
    batch: int = engine.BATCH,
    on_progress: Callable[[int, int], None] | None = None,
) -> ImportResult:
    """Import a file's events in order. Repeating the import never stores an event twice.

    Ids, types, data, metadata, tags, content types and times are kept; versions, positions and
    `created` are new. A path to an export is compared with its digest before anything is stored.
    The call also raises the errors of `Store.append_many`.

    Args:
        store: The store to import into.
        source: A path or a binary file object. It is an export, or has events like the output of
            `pyesdb read --json`, CloudEvents, or the export of another event store. It may be JSON
            Lines, a JSON array or CSV, compressed or not; the content determines the format.
        source_id: The name under which the store tracks its progress. By default, it is the
            export's name (store, history, selection), else a name derived from the first event.
        allow_partial: Accept a truncated export.
        encoding: For text that is not Unicode, such as "cp1252".
        keep_versions: The events of an export keep their versions, also in truncated streams.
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
    if isinstance(source, (str, PathLike)) and os.path.isfile(source):
        _check_file(source, encoding, store if source_id is None else None)
    rewind = _make_rewinder(source)
    for thorough in (False, True):
        with LineReader(source, encoding) as lines:
            events = _detect_format(lines, allow_partial=allow_partial)
            if keep_versions and not isinstance(events, ExportFile):
                raise pyesdb.RequestError(
                    "Versions can be kept only for an export of pyesdb. Nothing was stored. Import "
                    "this file without that option."
                )
            if isinstance(events, HeaderlessFile):
                events = DeduplicatedFile(store, events, thorough=thorough)
            try:
                return engine.run(
                    store, events, source_id, batch, on_progress, keep_versions=keep_versions
                )
            except SealMismatch:
                if rewind is None:
                    name = source_id or events.names[0]
                    raise conflict(name, store.tracked(name) or 0, _CHANGED) from None
        rewind()
    raise AssertionError("Unreachable: an import with thorough=True cannot raise SealMismatch.")


_CHANGED = "its first events are different now, or there are fewer"


def _make_rewinder(source: PathOrFile) -> Callable[[], object] | None:
    """Return a function that rewinds the source, or None if it can be read only once."""
    if isinstance(source, (str, PathLike)):
        return (lambda: None) if os.path.isfile(source) else None
    try:
        start = source.tell() if source.seekable() else None
    except (AttributeError, OSError, ValueError):
        return None
    return None if start is None else lambda: source.seek(start)


def check_format(path: str | PathLike[str], encoding: str | None = None) -> None:
    """Raise InvalidExport or TruncatedExport if a file does not begin like a file of events."""
    with LineReader(path, encoding) as lines:
        _detect_format(lines, allow_partial=True)


def _check_file(
    path: str | PathLike[str], encoding: str | None, store: pyesdb.Store | None
) -> None:
    """Refuse an export that was modified. This check takes 5 % of the import time.

    With a `store`, also refuse a file that differs from an imported file only at its start.
    """
    with LineReader(path, encoding) as lines:
        events = _detect_format(lines, allow_partial=True)
        if isinstance(events, ExportFile):
            events.check()
        elif store is not None:
            refuse_changed_start(store, events)


def _detect_format(lines: LineReader, *, allow_partial: bool) -> ExportFile | HeaderlessFile:
    """Detect a file's format from its first bytes."""
    if lines.begins_with(b"["):
        return HeaderlessFile(lines, detect_format(lines, b""))
    first = next((line for line in lines if not line.isspace()), b"")
    if first.startswith(export_format.HEADER_KEY):
        return ExportFile(lines, first, allow_partial=allow_partial)
    return HeaderlessFile(lines, detect_format(lines, first) if first else None)
