"""Records the workers' projections in `$system`, so that they hold a scavenge without a report.

All records are the metadata of one empty stream. Events would make the catalog grow with each
change of a checkpoint, and every process would have to read them.

Invariants:
- A recorded checkpoint was committed. It may be old, which only keeps more events.
- A record holds only stores that its token may write to, so a reader cannot block a scavenge.
"""

from collections.abc import Callable
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from pyesdb.engine.node.node import Node
from pyesdb.engine.store.reading.answers import stream_info
from pyesdb.model import commands as c
from pyesdb.model.access import matches
from pyesdb.model.calls.administration import (
    ListHolds,
    RecordForgotten,
    RecordProjections,
    RemoveProjection,
)
from pyesdb.model.calls.worker_reports import PLANS_MAX
from pyesdb.model.errors import (
    AccessDenied,
    LimitExceeded,
    NotFound,
    StreamNotFound,
    WrongExpectedRevision,
)
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.limits import APPEND_BYTES_MAX

STREAM = "$projections"
DIRECTORY_S, SERVER_S = 1.0, 60.0
"""How often a running worker records its checkpoints. A server also has the worker's reports."""
_COMMIT_S = 5.0


class ProjectionRecord(msgspec.Struct, frozen=True):
    """One projection, for all stores that its workers select."""

    name: str
    prefix: str
    tags: frozenset[str]
    writable: frozenset[str]
    """The patterns of the stores that the worker's token may write to."""
    types: frozenset[str] | None
    """The event types that the projection selects. None: any type."""
    is_running: bool
    """Whether further checkpoints are expected soon. A killed worker leaves this set."""
    checkpoints: dict[int, int]
    """By incarnation, so that the id of a purged store does not remain."""
    forgotten: frozenset[int] = frozenset()
    """The stores in the trash that have no rows, by `Record.removal`, which a recovery ends."""

    @property
    def key(self) -> tuple[object, ...]:
        """Identifies the record. Applications with other stores may use the same name."""
        return self.name, self.prefix, self.tags, self.writable

    def selects(self, store: ListHolds) -> bool:
        """Whether the projection holds this store."""
        is_selected = store.store_id.startswith(self.prefix) and self.tags <= store.tags
        return is_selected and matches(store.store_id, self.writable)

    def is_within_reach(self, prefix: str, writable: frozenset[str]) -> bool:
        """Whether a worker with this prefix and these rights may remove the record."""
        overlaps = prefix.startswith(self.prefix) or self.prefix.startswith(prefix)
        return overlaps and ("*" in writable or self.writable <= writable)


Records = list[ProjectionRecord]


def read_records(node: Node) -> tuple[Records, int]:
    """Return the records, and their revision."""
    try:
        info = node.system.ask(lambda reader: stream_info(reader, STREAM))
    except StreamNotFound:
        return [], 0
    return msgspec.convert(info.custom["projections"], Records, str_keys=True), info.revision


def record_projections(node: Node, request: RecordProjections) -> float:
    """Answer `RecordProjections`."""
    writable = _get_writable(request)
    if not writable:
        raise AccessDenied("Access denied: recording projections needs the right 'write'.")
    reports_are_visible = request.writable is not None
    is_running = request.is_running and not reports_are_visible
    replaced_names = {name for item in request.projections for name in item.replaces}

    def change(records: Records) -> Records:
        by_key = {
            record.key: record
            for record in records
            if not (
                record.name in replaced_names and record.is_within_reach(request.prefix, writable)
            )
        }
        selection = request.prefix, frozenset(request.tags), writable
        for item in request.projections:
            record = ProjectionRecord(item.name, *selection, item.types, is_running, {})
            known = by_key.get(record.key, record)
            checkpoints = _merge(node, known.checkpoints, item.checkpoints)
            by_key[record.key] = replace(record, checkpoints=checkpoints, forgotten=known.forgotten)
        if (count := sum(record.writable == writable for record in by_key.values())) > PLANS_MAX:
            raise _build_limit_error(PLANS_MAX, count)
        return list(by_key.values())

    _change_records(node, change)
    return SERVER_S if reports_are_visible else DIRECTORY_S


def _merge(node: Node, previous: dict[int, int], reported: dict[int, int]) -> dict[int, int]:
    """Keep the higher checkpoints, because workers that share a read model report at any time."""
    merged = previous | {
        incarnation: max(checkpoint, previous.get(incarnation, 0))
        for incarnation, checkpoint in reported.items()
    }
    erased = set(node.catalog.erased_among(merged))
    return {
        incarnation: checkpoint
        for incarnation, checkpoint in merged.items()
        if incarnation not in erased and node.catalog.id_of(incarnation)
    }


def remove_projection(node: Node, request: RemoveProjection) -> None:
    """Answer `RemoveProjection`."""
    writable = _get_writable(request)
    own_selection = request.prefix, frozenset(request.tags)

    def is_retired(record: ProjectionRecord) -> bool:
        if request.is_declared and (record.prefix, record.tags) == own_selection:
            return False
        return record.name == request.name and record.is_within_reach(request.prefix, writable)

    def change(records: Records) -> Records:
        if not any(map(is_retired, records)):
            raise NotFound(
                f"No projection {request.name!r} is recorded for this worker's stores, or this "
                "token may not write to all its stores. Nothing was removed. Check the name."
            )
        return [record for record in records if not is_retired(record)]

    _change_records(node, change)


def record_forgotten(node: Node, request: RecordForgotten) -> None:
    """Answer `RecordForgotten`."""
    writable = _get_writable(request)
    own_key = request.name, request.prefix, frozenset(request.tags)
    added = {record.removal for record in node.catalog.trash(request.store_id)}
    trashed = {record.removal for record in node.catalog.trash()}

    def add(record: ProjectionRecord) -> ProjectionRecord:
        if (record.name, record.prefix, record.tags) != own_key:
            return record
        return replace(record, forgotten=(record.forgotten | added) & trashed)

    if added and matches(request.store_id, writable):
        _change_records(node, lambda records: list(map(add, records)))


def _get_writable(
    request: RecordProjections | RemoveProjection | RecordForgotten,
) -> frozenset[str]:
    return frozenset(["*"] if request.writable is None else request.writable)


def _change_records(node: Node, change: Callable[[Records], Records]) -> None:
    while True:
        records, revision = read_records(node)
        if (changed := change(records)) == records:
            return
        custom = msgspec.json.encode({"projections": changed})
        if len(custom) > APPEND_BYTES_MAX:
            raise _build_limit_error(APPEND_BYTES_MAX, len(custom))
        with suppress(WrongExpectedRevision):  # another worker was faster
            write_custom(node, STREAM, custom, revision)
            return


def write_custom(node: Node, stream: str, custom: bytes, revision: int) -> None:
    """Replace the custom metadata of a stream of `$system`. Raises WrongExpectedRevision."""
    changes: dict[str, int | bytes | None] = {"custom": custom}
    fields = stream, changes, msgspec.UNSET, revision, True
    node.system.submit(c.with_digest(c.SetStreamMetadata, uuid7_bytes(), *fields), _COMMIT_S)


def _build_limit_error(limit: int, value: int) -> LimitExceeded:
    return LimitExceeded(
        "The database has no room for further projections and their checkpoints. Nothing was "
        "recorded. Remove deleted projections with `pyesdb work --remove-projection NAME`.",
        limit=limit,
        value=value,
        setting="projections",
    )
