"""Copies a stream's deletion, truncation and metadata from the source to the target.

Invariant: a stream whose last event was not imported is never changed.
"""

import msgspec

import pyesdb
from pyesdb.model.calls.queries import allow_stale_reads
from pyesdb.model.formats.encoding import JsonDict
from pyesdb.model.kurrent_events import DELETED
from pyesdb.runtime.telemetry.tracing import untraced
from pyesdb.transfer.carrying import PLACEHOLDER
from pyesdb.transfer.engine import BATCH
from pyesdb.transfer.errors import TargetChanged
from pyesdb.transfer.kurrent.positions import get_old_position, to_position_tag
from pyesdb.transfer.kurrent.source import SourceStream
from pyesdb.transfer.limits import find_stream

_AGE_MAX_S = 100 * 365 * 86_400


class TargetStreams:
    """Reads and updates the streams of the import's target store."""

    def __init__(self, store: pyesdb.Store, source: str, events_max: int) -> None:
        self._store, self._source, self._events_max = store, source, min(events_max, BATCH)

    @allow_stale_reads()
    def check(self, info: pyesdb.StreamInfo | None) -> None:
        """Raise TargetChanged if another program has written to the stream."""
        if info is None or info.state == "deleted":
            return
        if info.state == "active":
            last = self._store.read(info.stream, backwards=True, limit=1).first()
            if last is None or get_old_position(last, self._source) is not None:
                return
        raise target_changed_error(info.stream)

    def hide_before(self, stream: str, revision: int, old_position: int) -> None:
        """Hide the events below a revision, and advance the stream to at least that revision."""
        info = find_stream(self._store, stream)
        self.check(info)
        next_revision = revision - 1 if info is None or info.version < 0 else info.version + 1
        self.fill(stream, next_revision, revision, old_position)
        if next_revision < revision or (info and info.first_version < revision):
            self._store.truncate_stream(stream, before_version=revision)

    @untraced()
    def fill(self, stream: str, start: int, end: int, old_position: int) -> None:
        """Append placeholders for the revisions from `start` up to, but not including, `end`."""
        tags = [to_position_tag(self._source, old_position)]
        for first in range(start, end, self._events_max):
            count = min(self._events_max, end - first)
            events = [pyesdb.NewEvent(PLACEHOLDER, tags=tags) for _ in range(count)]
            self._store.append_many([pyesdb.Append(stream, events, first_version=first)])

    def update_metadata(self, info: pyesdb.StreamInfo, metadata: JsonDict) -> None:
        """Apply the source's metadata, but not its truncation or deletion."""
        settings = _parse_settings(metadata)
        if _get_settings(info) != _normalize_settings(settings):
            self.check(info)
            self._store.set_stream_metadata(info.stream, **settings, missing_ok=True)

    def apply_state(self, stream: str, source: SourceStream, metadata: JsonDict) -> None:
        """Apply the state of the source's stream, unless the target already has that state."""
        store, info = self._store, find_stream(self._store, stream)
        last = -1 if info is None else info.version
        expected = last if last >= 0 else pyesdb.StreamState.NO_STREAM
        if source.state == "tombstoned":
            if info is None or info.state != "tombstoned":
                self.check(info)
                store.tombstone_stream(stream, expected=expected, missing_ok=True)
            return
        if source.state == "missing" and info is not None and info.state == "active":
            self.check(info)
            info = store.delete_stream(stream, expected=expected)
        settings = _parse_settings(metadata)
        first = last + 1 if source.first is None else min(source.first, last + 1)
        if _get_settings(info) != _normalize_settings(settings) or (
            info and info.first_version < first
        ):
            self.check(info)
            store.set_stream_metadata(stream, **settings, before_version=first, missing_ok=True)


def target_changed_error(stream: str) -> TargetChanged:
    """Return the error for a stream that another program has changed."""
    return TargetChanged(
        f"Stream {stream!r} of the target was written or deleted by another program, so it cannot "
        "follow its source. The import stopped and has not changed it. Import into a new store, or "
        "skip this stream.",
        stream=stream,
    )


def _parse_settings(metadata: JsonDict) -> JsonDict:
    """Return the arguments of `set_stream_metadata`. `$acl` is left out: it is not enforced."""
    custom = {key: value for key, value in metadata.items() if key != "$acl"}
    if custom.get("$tb") == DELETED:
        del custom["$tb"]

    def pop(key: str, maximum: int) -> int | None:
        value = custom.pop(key, None)
        return min(value, maximum) if type(value) is int and value > 0 else None

    count, age = pop("$maxCount", DELETED), pop("$maxAge", _AGE_MAX_S)
    return {"max_count": count, "max_age": age, "custom": custom}


def _get_settings(info: pyesdb.StreamInfo | None) -> JsonDict:
    if info is None:
        return _parse_settings({})
    age = info.max_age and info.max_age.total_seconds()
    return {"max_count": info.max_count, "max_age": age, "custom": dict(info.custom)}


def _normalize_settings(settings: JsonDict) -> JsonDict:
    """Convert the settings' exact numbers to the form in `StreamInfo.custom`, for comparison."""
    return msgspec.json.decode(msgspec.json.encode(settings))
