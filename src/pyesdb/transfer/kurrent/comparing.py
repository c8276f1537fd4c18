"""After an import, compares each stream's visible revisions in the source and the target."""

from collections.abc import Iterable

import pyesdb
from pyesdb.transfer.kurrent.positions import old_position_of
from pyesdb.transfer.kurrent.source import KurrentSource

_WARNINGS_MAX = 100


def compare_streams(
    store: pyesdb.Store, source: KurrentSource, name: str, streams: Iterable[str]
) -> tuple[int, list[str]]:
    """Return the number of streams that differ, and the warnings that describe them."""
    count, warnings = 0, list[str]()
    for stream in streams:
        if difference := _compare_stream(store, source, name, stream):
            count += 1
            if count <= _WARNINGS_MAX:
                warnings.append(f"Stream {stream!r} differs: {difference} here.")
    if count:
        warnings.append(
            f"Streams that differ from KurrentDB: {count:,}. Stop the writers, and repeat the "
            "import. If a difference remains, import into a new store."
        )
    return count, warnings


def _compare_stream(store: pyesdb.Store, source: KurrentSource, name: str, stream: str) -> str:
    revision, last = source.last_revision(stream), _end_of(store, stream, backwards=True)
    if last is None:
        return (
            "" if revision is None else f"it ends at revision {revision} in KurrentDB, but is empty"
        )
    if revision is None:
        # The stream may have another origin. Also, max_age counts from the import of an event.
        if old_position_of(last, name) is None or store.stream_info(stream).max_age:
            return ""
        return f"it is empty in KurrentDB, but ends at revision {last.version}"
    if revision != last.version:
        return f"it ends at revision {revision} in KurrentDB, but at {last.version}"
    first = _end_of(store, stream, backwards=False) or last
    if first.version and not (state := source.stream(stream)).hides(first.version - 1):
        return f"it begins at revision {state.first} in KurrentDB, but at {first.version}"
    return ""


def _end_of(store: pyesdb.Store, stream: str, *, backwards: bool) -> pyesdb.RecordedEvent | None:
    try:
        return store.read(stream, backwards=backwards, limit=1, missing_ok=True).first()
    except pyesdb.StreamTombstoned:
        return None
