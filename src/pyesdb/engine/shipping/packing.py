"""Collects one round's changes into packs, and detects a second shipper."""

import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from time import monotonic

import msgspec
from msgspec.structs import replace

from pyesdb.engine.node.backups.catalog_summary import summarize
from pyesdb.engine.node.node import Node
from pyesdb.engine.shipping import audit, objects
from pyesdb.engine.shipping.bucket import DamagedObjectError
from pyesdb.engine.shipping.history import Change, Part, Point, Span
from pyesdb.engine.shipping.objects import AuditPart, CatalogState, Index, Moment, Pack
from pyesdb.engine.shipping.report import Confirmation
from pyesdb.engine.shipping.view import BucketView
from pyesdb.engine.sqlite import files
from pyesdb.engine.store.writing.journal import Record
from pyesdb.model.error_text import SEE_ERRORS
from pyesdb.model.errors import InvalidConfig, Unavailable
from pyesdb.platform.files import OVERWRITE, replace_file, write_synced
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import backup_logger as logger

PACK_BYTES = 16 << 20
"""A pack is written once its compressed entries reach this size, to bound memory use."""
RECEIPTS = ".pyesdb.packs"
"""The file that records the last pack number that each recent local session tried to upload."""
_SESSIONS_MAX = 100
REPEATED_TOKENS_MAX = 100
"""With at most this many tokens, every pack repeats the catalog, in case a pack is lost."""


def read_receipts(node: Node) -> dict[str, int]:
    """Return the last pack number that each recent session of a directory has tried to upload."""
    with suppress(FileNotFoundError, msgspec.MsgspecError, UnicodeDecodeError):
        return msgspec.json.decode((node.base / RECEIPTS).read_bytes(), type=dict[str, int])
    return {}


def lacks_receipt(index: Index, name: str, receipts: Mapping[str, int]) -> bool:
    """Whether the last pack of node `name` is missing in the receipts of its directory."""
    return name in index.sessions and index.packs[name] > receipts.get(index.sessions[name], 0)


class PackWriter:
    """Builds and uploads one node's packs."""

    def __init__(self, node: Node, view: BucketView, name: str) -> None:
        self._node, self._view, self._name = node, view, name
        self.session = os.urandom(6).hex()
        self._receipts = read_receipts(node)
        self._catalog: CatalogState | None = None
        self.position = 0
        """The catalog position up to which the current round has scanned the stores."""
        self.confirmation = Confirmation()
        self.begin_round(0)

    def begin_round(self, time: int) -> None:
        """Start a round, and discard what a failed round has left."""
        self._began = time
        self._ends: dict[int, Point] = {}
        """See `Moment.ends`."""
        self._discard()

    def _discard(self) -> None:
        self.changes: list[Change] = []
        self._parts: list[Part] = []
        self._frames = bytearray()

    @property
    def is_full(self) -> bool:
        """Whether the pack must be written before it gets more entries."""
        return len(self._frames) >= PACK_BYTES

    def add(self, incarnation: int, span: Span, records: Sequence[Record]) -> Point:
        """Add records to a span, and return its new end. An empty list confirms the old end."""
        if not records:
            self._parts.append(Part(incarnation, span.id, span.end.seq, span.end))
            return span.end
        content, last = b"".join([record.data for record in records]), records[-1]
        frame, end = objects.to_frame(content), Point(last.seq, last.after, last.time)
        redacted = max([record.time for record in records if record.is_redaction], default=0)
        after = records[0].seq - 1
        if last.time > self._began and incarnation not in self._ends:
            self._find_end(incarnation, span, records)
        self._parts.append(
            Part(incarnation, span.id, after, end, len(content), len(frame), redacted)
        )
        self._frames += frame
        return end

    def _find_end(self, incarnation: int, span: Span, records: Sequence[Record]) -> None:
        """Note the state before the first record that was written during this round."""
        time, now = span.end.time, now_us()
        for record in records:
            if self._began < record.time <= now:  # a later time comes from a clock that was ahead
                self._ends[incarnation] = Point(record.seq - 1, record.before, time)
                return
            time = record.time

    def _build_moment(self, behind: list[int] | None) -> Moment | None:
        """Return this round's moment. Without `behind`, the previous round's moment still holds."""
        if self._node.replication:
            return None
        if behind is not None:
            return Moment(self._began, self._ends, behind)
        view = self._view
        previous = view.index.moment or Moment(view.index.time)
        spans = {part.incarnation: view.newest_span(part.incarnation) for part in self._parts}
        ends = {key: span.end for key, span in spans.items() if span}
        return replace(previous, ends=ends | previous.ends)

    @property
    def has_later_entries(self) -> bool:
        """Whether a restore would leave out entries, until a further pack advances the moment."""
        moment = self._view.index.moment
        return moment is not None and bool(moment.ends)

    def _read_catalog(self) -> CatalogState:
        position = self._node.catalog.count()[1]
        if self._catalog is None or self._catalog.position != position:
            summary, stored = summarize(self._node), self._view.index.catalog
            # Keep the bucket's flag, because a rebuilt catalog forgets that tokens existed.
            guarded = summary.guarded or (stored is not None and stored.summary.guarded)
            summary = replace(summary, guarded=guarded, erased={}, expired={})
            self._catalog = CatalogState(position, summary)
        state = self._node.catalog.shipping
        lineage = replace(state.lineage, formers=tuple(f.folder for f in state.formers.values()))
        if lineage.finished > self.position:  # the last restored stores are not shipped yet
            lineage = replace(lineage, finished=0)
        stored = self._view.index.catalog
        # Use the window in effect, because a reader would apply a pending shorter one immediately.
        window = state.window.at(now_us()) if state.window else stored.window if stored else 0
        return replace(self._catalog, window=window, lineage=lineage)

    def _is_newer(self, catalog: CatalogState) -> bool:
        """Whether the bucket lacks a change of the templates, tokens, window or lineage."""
        stored = self._view.index.catalog
        encode = msgspec.msgpack.encode  # it encodes lists and tuples alike
        return stored is None or (
            catalog.position >= stored.position
            and encode(replace(catalog, position=stored.position)) != encode(stored)
        )

    def _read_audit(self) -> AuditPart | None:
        """Return the entries of the audit log that the bucket lacks."""
        after = self._view.index.audit_until
        if self.position <= after:
            return None
        return AuditPart(after, self.position, audit.read_entries(self._node, after, self.position))

    @property
    def has_written(self) -> bool:
        """Whether this directory has ever tried to write a pack."""
        return bool(self._receipts)

    def has_other_shipper(self) -> bool:
        """Whether another directory has written this node's last pack."""
        is_new_disk = self._node.replication is not None and not self._receipts
        return not is_new_disk and lacks_receipt(self._view.index, self._name, self._receipts)

    def adopt_packs(self) -> None:
        """Treat this node's last pack as written by this directory."""
        number, session = self._last_pack()
        self._receipts[session] = number

    def check_only_shipper(self) -> None:
        """Raise InvalidConfig if another directory has written this node's last pack."""
        if self.has_other_shipper():
            if self._node.replication:
                raise InvalidConfig(
                    "Another directory has backed up under this node's name, so this one does not. "
                    "A node from a disk snapshot resumes once most nodes back up. If this cluster "
                    f"is a copy, give all nodes a new URL. {SEE_ERRORS}"
                )
            raise InvalidConfig(
                "Another copy of this database has backed up to the bucket, so this directory does "
                "not. If this one is the copy, give it a new URL. Otherwise stop the copy, and run "
                "`pyesdb backup ship URL --once --take-back` here."
            )

    def confirm(self, time: int) -> None:
        """Record that a round has left nothing to ship. The next pack reports the round's time."""
        self.confirmation = Confirmation(time, *self._last_pack())

    def _last_pack(self) -> tuple[int, str]:
        index = self._view.index
        return index.packs.get(self._name, 0), index.sessions.get(self._name, "")

    def write(self, complete_until: int = 0, behind: list[int] | None = None) -> None:
        """Upload the pack if it has any changes, and apply it to the view.

        Pass `behind` (see `Moment`) once all other stores are shipped up to the round's start.
        """
        moment = self._build_moment(behind)
        is_new_moment = self.has_later_entries and moment != self._view.index.moment
        audit_part = self._read_audit()
        has_changes = self.changes or self._parts or audit_part or is_new_moment
        if not (has_changes or self._is_newer(self._read_catalog())):
            return
        index, began = self._view.index, monotonic()
        number = index.packs.get(self._name, 0) + 1
        origin = self.session, now_us(), dict(index.packs), index.number
        catalog = self._read_catalog()
        if len(catalog.summary.tokens or ()) > REPEATED_TOKENS_MAX and not self._is_newer(catalog):
            catalog = None
        confirmation = self.confirmation  # invalid if its pack is gone, or is in another bucket
        is_valid = (confirmation.number, confirmation.session) == self._last_pack()
        idle_until = confirmation.time if is_valid else 0
        times = complete_until, idle_until
        pack = Pack(
            objects.VERSION, *origin, catalog, self.changes, self._parts, *times, moment, audit_part
        )
        name, header = objects.pack_name(self._name, number), objects.encode(pack)
        self._save_receipt(number)
        bucket, content = self._view.bucket, header + self._frames
        # If a response was lost, the retry finds its own pack, which counts as success.
        if not (bucket.create(name, content) or self._is_stored(name, header)):
            self._view.refresh()
            self.check_only_shipper()
            raise Unavailable(f"An earlier attempt has stored {name}. The next round continues.")
        self._view.apply(self._name, objects.decode(name, header, Pack))
        stores, duration_s = len({part.incarnation for part in self._parts}), monotonic() - began
        extra = {"stores": stores, "bytes": len(content), "duration_s": round(duration_s, 3)}
        logger.debug("Shipped %s.", name, extra=extra)
        self._discard()

    def _is_stored(self, name: str, header: bytes) -> bool:
        with suppress(DamagedObjectError):
            return b"".join(self._view.bucket.read(name, len(header))) == header
        return False

    def _save_receipt(self, number: int) -> None:
        receipts = dict(list(self._receipts.items())[-_SESSIONS_MAX:])
        if previous := self._view.index.sessions.get(self._name):
            receipts[previous] = self._receipts.get(previous, number - 1)
        # Never lower the number: an unmounted backup directory looks like an empty bucket.
        receipts[self.session] = max(number, receipts.get(self.session, 0))
        path = self._node.base / RECEIPTS
        staged = path.with_suffix(".packs-new")
        write_synced(staged, msgspec.json.encode(receipts), OVERWRITE)
        replace_file(staged, path)
        files.sync(path.parent)
        self._receipts = receipts
