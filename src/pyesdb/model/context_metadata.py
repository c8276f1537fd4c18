"""The metadata that a store handle adds to each new event, such as the actor and the cause.

The keys are sent separately from the events (`AppendEvents.context`), so that no digest covers
them. The machine calls `apply_context` and `ends_with_own_keys`, so their results must never
change. Both work on bytes, because JSON parsers have different limits on different nodes.
"""

from collections.abc import Iterator, Mapping

import msgspec
from msgspec.structs import replace

from pyesdb.model import limits
from pyesdb.model.commands import AppendEvents, StreamAppend, stream_append
from pyesdb.model.errors import InvalidEvent
from pyesdb.model.events import Record
from pyesdb.model.formats import encoding
from pyesdb.model.redaction import MARK
from pyesdb.model.refusals import over_limit

_RESERVED = ("schema_version", MARK)
_split = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class ContextMetadata:
    """The keys of one handle, as an encoded JSON object."""

    def __init__(self, encoded: bytes) -> None:
        self._fields = _split(encoded)
        self._encoded = msgspec.json.encode(self._fields)
        if reserved := [key for key in _RESERVED if key in self._fields]:
            raise InvalidEvent(
                f"The metadata of a store handle cannot have the key {reserved[0]!r}, which "
                "describes a single event. Remove the key."
            )

    def add_to(self, command: AppendEvents) -> AppendEvents:
        """Add the keys that each event of a command lacks. Raises LimitExceeded."""
        size = sum([part.size for part in command.appends])
        missing_keys: dict[bytes, bytes] = {}
        context: list[bytes] = []
        for own in [record[5] for part in command.appends for record in part.events]:
            if own not in missing_keys:
                missing_keys[own] = self._find_missing(own)
            context.append(missing_keys[own])
            size += len(context[-1])
            if size > limits.APPEND_BYTES_MAX:  # at once, because each event may need its own copy
                raise over_limit("max_append_bytes", limits.APPEND_BYTES_MAX, size)
        return replace(command, context=context) if context else command

    def _find_missing(self, metadata: bytes) -> bytes:
        own = _split(metadata) if metadata else {}
        if own.keys().isdisjoint(self._fields):
            return self._encoded
        missing_keys = {key: value for key, value in self._fields.items() if key not in own}
        return msgspec.json.encode(missing_keys) if missing_keys else b""


def to_context(metadata: Mapping[str, object] | None) -> ContextMetadata | None:
    """Check and encode the argument `metadata` of `Database.store`. Raises InvalidEvent."""
    encoded = b"" if metadata is None else encoding.encode_metadata(metadata)
    return ContextMetadata(encoded) if encoded else None


def apply_context(command: AppendEvents) -> AppendEvents:
    """Merge the context into a command's events, as they are stored. Context keys come first."""
    if not command.context:
        return command
    contexts = iter(command.context)
    return replace(command, appends=tuple([_join(part, contexts) for part in command.appends]))


def _join(part: StreamAppend, contexts: Iterator[bytes]) -> StreamAppend:
    events: list[Record] = []
    for event in part.events:
        added, own = _strip_braces(next(contexts)), _strip_braces(event[5])
        metadata = b"{%s%s%s}" % (added, b"," if own else b"", own) if added else event[5]
        events.append((*event[:5], metadata, event[6]))
    return stream_append(part.stream, part.expected, events)


def ends_with_own_keys(stored: bytes, own: bytes) -> bool:
    """Whether stored metadata consists of any context, followed by an event's own metadata."""
    members, own_members = _strip_braces(stored), _strip_braces(own)
    return not own_members or members == own_members or members.endswith(b"," + own_members)


def _strip_braces(metadata: bytes) -> bytes:
    """Return the text between the braces of a JSON object, or b"" for no metadata."""
    return metadata.strip()[1:-1].strip()
