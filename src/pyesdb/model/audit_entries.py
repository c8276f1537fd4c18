"""The audit log as a bucket stores it, and as a restore adds it to another catalog."""

from datetime import datetime
from uuid import UUID

import msgspec

EARLIER_STREAM = "$earlier"
"""The catalog's stream with the restored entries. The tag of an event names its subject."""
EARLIER = "Earlier"
"""Precedes the type of a restored entry, so that no program takes it for a change made here."""


class AuditEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event of the catalog, without anything that an erasure may have to remove."""

    id: UUID
    time: datetime
    type: str
    subject: str | int
    """The event's stream, or a store: its incarnation in a bucket, and its id in a restore."""
    data: bytes
    actor: bytes
    """Like `data`, a JSON object."""
