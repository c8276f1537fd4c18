"""Snapshots: stored by stream, source and version. A snapshot is deleted with its stream."""

import msgspec

from pyesdb.engine.machine.hiding import find_last_hiding
from pyesdb.engine.machine.refusals import refuse
from pyesdb.engine.machine.state import RECOVERED_AT, REDACTED_AT, Stream
from pyesdb.engine.machine.streams import get_active
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.outcomes import Done, Refused
from pyesdb.model.commands import DeleteSnapshot, RecordSnapshot

SKIPS_DELETED_STATES_SINCE = 6
"""The first machine version that skips a decider's snapshot from before its stream's deletion."""
PRUNES_SNAPSHOTS_SINCE = 8
"""The first machine version that deletes the snapshots that a decider no longer needs."""
_KEPT_UNDER_MAX_AGE = 2


class _Author(msgspec.Struct):
    """What a snapshot's metadata says about its decider. In 0.7.0, it had neither field."""

    own_name: bool | None = None
    """False if deciders with other functions have the name with which the source begins."""
    initial_kind: str | None = None
    """The class of the initial state, because one function may evolve several classes."""


def record(tx: Tx, command: RecordSnapshot) -> Done | Refused:
    """Store a snapshot. A duplicate is ignored; different content under its key is a conflict."""
    stream = get_active(tx, command.stream)
    if isinstance(stream, Refused):
        return stream
    if command.version > stream.last:
        return refuse(
            "request_error", stream=command.stream, version=command.version, last=stream.last
        )
    if command.loaded_at and _precedes_deletion(tx, stream, command):
        return Done(0)  # skip the snapshot, without a retry: the revived stream has a new state
    if command.loaded_at and command.loaded_at <= tx.meta.get(RECOVERED_AT, 0):
        return Done(0)  # skip the snapshot, without a retry: it may lack truncated events
    if command.loaded_at and command.loaded_at <= tx.meta.get(REDACTED_AT, 0):
        return Done()  # skip the snapshot: it may hold values redacted since the load
    key = (command.stream, command.source, command.version)
    content = (command.content_type, command.data, command.metadata)
    rows = tx.all("snapshot", *key)
    if rows:
        if rows[0][:3] == content:
            return Done(rows[0][3])
        return refuse("snapshot_conflict", **_key_fields(command))
    keep = tx.settings.snapshots_keep
    if command.loaded_at and tx.meta["machine"] >= PRUNES_SNAPSHOTS_SINCE:
        if stream.max_age is not None or tx.settings.max_age is not None:
            keep = min(keep or _KEPT_UNDER_MAX_AGE, _KEPT_UNDER_MAX_AGE)  # each command stores one
        elif _keeps_all_events(tx, stream):
            _drop_old_sources(tx, command)
    tx.run("add_snapshot", command.source, command.stream, command.version, tx.now, *content)
    if keep:
        tx.run("trim_snapshots", command.stream, command.source, keep - 1)
    return Done(tx.now)


def _keeps_all_events(tx: Tx, stream: Stream) -> bool:
    """Whether a stream without a `max_age` needs no snapshot as the record of hidden events."""
    if stream.max_count is not None or tx.settings.max_count is not None:
        return False
    if not stream.first:
        return True
    hiding = find_last_hiding(tx, stream)
    return hiding is not None and bool(hiding.deleted) and hiding.until == stream.first


def _drop_old_sources(tx: Tx, command: RecordSnapshot) -> None:
    """Before a source's first snapshot, delete its decider's sources except the last used one.

    The previous release may still run, or come back.
    """
    author = _read_author(command.metadata)
    if not author.own_name:
        return
    if (command.source,) in tx.all("snapshot_sources_since", command.stream, 0):
        return
    name = _get_decider_name(command.source)
    newest: dict[str, tuple[int, int]] = {}
    for source, version, created in tx.all("snapshots_since", command.stream, 0):
        if _get_decider_name(source) == name:
            newest[source] = created, version
    own_sources: list[str] = []
    for source in sorted(newest, key=newest.__getitem__):
        [(_, _, metadata, _)] = tx.all("snapshot", command.stream, source, newest[source][1])
        if _read_author(metadata) in (author, _Author()):
            own_sources.append(source)
    for source in own_sources[:-1]:
        tx.all("drop_snapshots", command.stream, source)


def _read_author(metadata: bytes) -> _Author:
    try:
        return msgspec.json.decode(metadata, type=_Author)
    except ValueError, RecursionError:  # no decider has written it
        return _Author(own_name=False)


def _get_decider_name(source: str) -> str:
    """A decider's source is `NAME/DIGEST` or `NAME@VERSION/DIGEST`."""
    return source.rpartition("/")[0].partition("@")[0]


def _precedes_deletion(tx: Tx, stream: Stream, command: RecordSnapshot) -> bool:
    """Whether a decider loaded the snapshot's state before the stream's last deletion."""
    if not stream.first or tx.meta["machine"] < SKIPS_DELETED_STATES_SINCE:
        return False
    hiding = find_last_hiding(tx, stream)
    if hiding is None or not hiding.deleted:
        return False
    if command.version < hiding.until:
        return True
    # The decision's own append may have revived the stream. If the load found no stream,
    # `loaded_at` is the position of that append.
    tx.flush()
    revival = tx.all("stored_ids", stream.id, hiding.until, hiding.until)
    return any(position > command.loaded_at for _, _, position in revival)


def delete(tx: Tx, command: DeleteSnapshot) -> Done | Refused:
    """Delete one snapshot, or all snapshots for a source and stream."""
    if command.version is None:
        rows = tx.all("drop_snapshots", command.stream, command.source)
    else:
        rows = tx.all("drop_snapshot", command.stream, command.source, command.version)
    if not rows:
        return refuse("snapshot_not_found", **_key_fields(command))
    return Done(len(rows))


def _key_fields(command: RecordSnapshot | DeleteSnapshot) -> dict[str, str | int | None]:
    return {"stream": command.stream, "source": command.source, "version": command.version}
