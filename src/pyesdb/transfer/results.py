"""Results of transfers."""

from datetime import datetime
from uuid import UUID

import msgspec


class ExportResult(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The number of exported `events`, their uncompressed `bytes`, and their BLAKE2b `digest`.

    `head` is the last position that was read. Pass it as `after` to the next export.
    """

    events: int
    bytes: int
    digest: str
    head: int
    source: str


class ImportedGroup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A persistent subscription of KurrentDB, with the `checkpoint` that KurrentDB reports.

    If it was not `created` in the target, `reason` says why, and what to do.
    """

    stream: str
    group: str
    checkpoint: str
    created: bool
    reason: str


class ImportedStore(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The store of a `tenant`, with the `events` that this run stored, and those it `skipped`."""

    store_id: str
    tenant: str
    events: int
    skipped: int


class PreviewedEvent(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An event as an import would store it.

    `metadata` is JSON. `data` is text for JSON and text types, and otherwise base64. `time` and
    `created` are None if they would be the time of the import.
    """

    store_id: str
    stream: str
    type: str
    id: UUID
    time: datetime | None
    created: datetime | None
    content_type: str
    tags: tuple[str, ...]
    metadata: str
    data: str


class ImportResult(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The result of an import or copy.

    `events` counts the events that this run stored, and `skipped` the events that earlier runs of
    the same source stored. `duplicates` counts the events that were already at the end of their
    streams with the same ids, and the rows that repeat an earlier row's event. `position` is the
    cursor that the target records for `source`: a position of the source, or a line number.

    `adjusted` counts the events whose `created` had to be moved slightly.
    `redated` counts the events that are over a day old, but got a new `created`.
    `warnings` says what else needs attention. `import_tenants` lists its `stores`, and its
    `position` is the number of rows.

    After a `dry_run`, the counts are those that the real run would have, and `first_events` shows
    what it would store first.

    Only an import from KurrentDB sets the other fields: how many `hidden` events the import has
    left out, the source's persistent subscriptions (`groups`), and how many streams were
    `differing` from the source at the end.
    """

    source: str
    events: int
    skipped: int
    duplicates: int
    position: int
    hidden: int = 0
    groups: tuple[ImportedGroup, ...] = ()
    warnings: tuple[str, ...] = ()
    differing: int = 0
    adjusted: int = 0
    redated: int = 0
    stores: tuple[ImportedStore, ...] = ()
    dry_run: bool = False
    first_events: tuple[PreviewedEvent, ...] = ()
