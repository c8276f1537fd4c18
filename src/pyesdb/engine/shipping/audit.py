"""Converts the audit log for the bucket, and restores it into another catalog.

Invariant: the bucket's entries need no erasure. They have no free text, and refer to a store by its
incarnation. Only the store's history has the id, and a purge erases that history.
"""

from collections.abc import Iterator
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace

from pyesdb.engine.node.catalog import catalog as c
from pyesdb.engine.node.node import Node
from pyesdb.engine.shipping.objects import AUDIT_MAX, Index
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.read import build
from pyesdb.model.backup_folders import EARLIER, EARLIER_STREAM, AuditEntry
from pyesdb.model.commands import append_events, stream_append
from pyesdb.model.console_records import ACTION_PREFIX
from pyesdb.model.durations import to_us
from pyesdb.model.errors import RequestError
from pyesdb.model.events import NewEvent, RecordedEvent, new_events
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.versions import ANY

_SHIPPED_FIELDS = "template", "may", "expires", "zone", "hosts"
"""Shipped besides numbers and settings. Other fields may name a store or a person."""
_TIMEOUT_S = 15.0


def read_entries(node: Node, after: int, until: int) -> list[AuditEntry]:
    """Convert the catalog's events past `after`, up to the position `until`."""

    def read(start: int, reader: Reader) -> list[RecordedEvent]:
        return build(reader, node.system, reader.all("all_forwards", start, until + 1, AUDIT_MAX))

    events = node.system.ask(partial(read, max(after, until - AUDIT_MAX)))
    return [_to_entry(node, event) for event in events]


def _to_entry(node: Node, event: RecordedEvent) -> AuditEntry:
    data: dict[str, Any] = event.json()
    kept = {
        name: value
        for name, value in data.items()
        if name in _SHIPPED_FIELDS or isinstance(value, int | float)
    }
    if settings := data.get("settings"):
        kept["settings"] = {key: settings[key] for key in settings if key not in c.TEXT_SETTINGS}
    actor = msgspec.json.encode(event.metadata.get("actor", {}))
    kind, subject = event.type.removeprefix(EARLIER), _to_subject(node, event)
    return AuditEntry(event.id, event.time, kind, subject, msgspec.json.encode(kept), actor)


def _to_subject(node: Node, event: RecordedEvent) -> str | int:
    subject = event.stream
    if subject == EARLIER_STREAM:
        (subject,) = event.tags
    elif subject.startswith((c.PREFIX, ACTION_PREFIX)):
        subject = subject.partition("-")[2]
    if subject.startswith("$"):  # no store's id does
        return subject
    incarnations = node.catalog.ids_by_incarnation(subject)
    return max((number for number in incarnations if number <= event.position), default=0)


def iter_named_entries(index: Index) -> Iterator[AuditEntry]:
    """Yield a bucket's entries, each store with its id unless the bucket lacks the store."""
    for entry in index.audit:
        if isinstance(entry.subject, str):
            yield entry
        elif (history := index.stores.get(entry.subject)) and history.descriptions:
            yield replace(entry, subject=history.description_at(to_us(entry.time)).store_id)
        else:
            yield replace(entry, subject=f"$incarnation-{entry.subject}")


def restore_entries(node: Node, entries: tuple[AuditEntry, ...]) -> None:
    """Append entries of another catalog, with their own ids, times and actors."""
    part = stream_append(EARLIER_STREAM, ANY, new_events([_to_event(entry) for entry in entries]))
    node.system.submit(append_events(uuid7_bytes(), [part], None, many=False), _TIMEOUT_S)


def _to_event(entry: AuditEntry) -> NewEvent:
    try:
        data = msgspec.json.decode(entry.data, type=dict[str, Any])
        metadata = {"actor": msgspec.json.decode(entry.actor, type=dict[str, Any])}
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise RequestError(f"An entry of the audit log is invalid: {error}") from None
    kind = EARLIER + entry.type
    tags = [str(entry.subject)]
    return NewEvent(kind, data, metadata=metadata, tags=tags, id=entry.id, time=entry.time)
