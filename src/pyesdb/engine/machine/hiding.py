"""Records the last deletion or truncation of each stream, so that `stream_recovery` can undo it.

A second record covers the *expiry* since then: all that `max_age` and `max_count` have hidden.

Invariant: the records contain no names, so an erasure need not change them.
"""

from typing import NamedTuple

from pyesdb.engine.machine.state import Stream
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.commands import RECOVERS_SINCE, digest_of

BEGINNINGS_SINCE = 7
"""From this version on, `stream_beginning` keeps the end of a deletion whose record is replaced."""
RECORDS_EXPIRY_SINCE = 8
_DIGEST_BYTES = 16


class Hiding(NamedTuple):
    """A row of `stream_hiding`: the versions in `range(first, until)` were hidden."""

    deleted: int
    first: int
    until: int
    time: int
    snapshots: int = 0
    sources: bytes = b""
    deadlines: int = 0

    def was_covered_by(self, source: str) -> bool:
        """Whether a snapshot of this source included the events when they were truncated."""
        digest, starts = digest_of(source), range(0, len(self.sources), _DIGEST_BYTES)
        return any(self.sources.startswith(digest, start) for start in starts)


def _is_recorded(tx: Tx) -> bool:
    return tx.meta["machine"] >= RECOVERS_SINCE


def find_last_hiding(tx: Tx, stream: Stream) -> Hiding | None:
    """Return a stream's last deletion or truncation, unless it is unknown or was undone."""
    rows = tx.all("hiding", stream.id) if _is_recorded(tx) else None
    return Hiding(*rows[0]) if rows else None


def record_deletion(tx: Tx, name: str, stream: Stream) -> None:
    """Record a deletion, before it changes the stream, its snapshots and its deferred events."""
    if _is_recorded(tx):
        snapshots = len(tx.all("snapshots_since", name, 0))
        deadlines = len(tx.all("deferred_of_stream", stream.id, 1))
        hiding = Hiding(1, stream.first, stream.last + 1, tx.now, snapshots, b"", deadlines)
        _replace_hiding(tx, stream, hiding)


def record_truncation(tx: Tx, name: str, stream: Stream, until: int) -> None:
    """Record a truncation, before it changes the stream."""
    if _is_recorded(tx):
        hiding = Hiding(0, stream.first, until, tx.now, sources=_digest_sources(tx, name, until))
        _replace_hiding(tx, stream, hiding)


def _digest_sources(tx: Tx, name: str, until: int) -> bytes:
    """Return the digests of the sources whose snapshots cover the events below a version."""
    rows = tx.all("snapshot_sources_since", name, until - 1)
    return b"".join([digest_of(source) for (source,) in rows])


def find_expiry(tx: Tx, stream: Stream) -> Hiding | None:
    """Return the first step of a stream's expiry, if a limit has hidden events that may return."""
    rows = tx.all("expiry", stream.id) if tx.meta["machine"] >= RECORDS_EXPIRY_SINCE else None
    if not rows or rows[0][0] >= stream.first:
        return None
    first, until, sources = rows[0]
    return Hiding(0, first, until, 0, sources=sources)


def hide_expired(tx: Tx, name: str, stream: Stream, until: int) -> None:
    """Hide the events below a version, because a limit requires that."""
    if until <= stream.first:
        return
    if tx.meta["machine"] >= RECORDS_EXPIRY_SINCE and not find_expiry(tx, stream):
        tx.run("set_expiry", stream.id, stream.first, until, _digest_sources(tx, name, until))
    stream.first = until
    tx.touch(name, stream)


def record_truncation_of_hidden(tx: Tx, stream: Stream, until: int) -> None:
    """Keep truncated events hidden when their earlier expiry is undone."""
    if tx.meta["machine"] >= RECORDS_EXPIRY_SINCE:
        tx.run("raise_expiry", until, stream.id)


def _replace_hiding(tx: Tx, stream: Stream, hiding: Hiding) -> None:
    """Only an active stream gets a new record. So if the old one is a deletion, it began again."""
    if tx.meta["machine"] >= BEGINNINGS_SINCE:
        tx.run("keep_beginning", stream.id)
    if tx.meta["machine"] >= RECORDS_EXPIRY_SINCE:
        tx.run("drop_expiry", stream.id)
    tx.run("set_hiding", stream.id, *hiding)


def record_cancelled_deadline(tx: Tx, stream: int) -> None:
    """Record that a consumer could not defer an event, because its stream was deleted."""
    if _is_recorded(tx):
        tx.run("set_hiding_deadlines", stream)
