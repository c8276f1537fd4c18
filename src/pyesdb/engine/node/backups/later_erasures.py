"""Finds the erasures that a restore must repeat, and refuses it if their records are lost.

The records come from the live and the removed stores of the same tenant that have the backup's id
or the target's id. Other copies do not count, because a test copy may have been anonymized.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from pathlib import Path
from struct import Struct
from zlib import crc32

import msgspec

from pyesdb.engine.log.encoding import EntryCipher
from pyesdb.engine.node import reconcile, staging
from pyesdb.engine.node.backups.catalog_record import write_whole
from pyesdb.engine.node.backups.set_back import read_live
from pyesdb.engine.node.catalog import ancestors
from pyesdb.engine.node.catalog import catalog as c
from pyesdb.engine.node.catalog.streams import read_histories
from pyesdb.engine.node.erasure_audit import read_last_audited
from pyesdb.engine.node.node import Node
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.backup_format import Manifest
from pyesdb.engine.sqlite.cipher import Keys
from pyesdb.engine.sqlite.statements import statement
from pyesdb.engine.store.offline import draft_erasure, unpacking
from pyesdb.engine.store.offline.draft_erasure import Erasures
from pyesdb.engine.store.reader import Reader, open_file
from pyesdb.model.continuous_backup import ErasureCounts, Undo
from pyesdb.model.durations import LAST_US, to_datetime
from pyesdb.model.error_text import named
from pyesdb.model.errors import ConflictError, Corrupt, PyesdbError
from pyesdb.model.keys import Key
from pyesdb.platform.files import flush
from pyesdb.runtime.telemetry.log import backup_logger as logger

_ATTACHED = "later_erasures"
"""The `meta` key under which a file that was rebuilt from a bucket carries the bucket's records."""
_HEADER = Struct(">qqI")
"""A file `*.later` begins with its valid size, its `known`, and the checksum of its lines."""


def attach(path: Path, keys: Keys, later: Erasures) -> None:
    """Put records into a staging file, so that they reach the restoring node encrypted."""
    with files.edit_staging(path, keys) as connection:
        connection.execute(statement("set_meta"), (_ATTACHED, msgspec.msgpack.encode(later)))


def detach(path: Path, keys: Keys) -> Erasures:
    """Remove the records that `attach` has put into a file, and return them."""
    with open_file(path, keys) as reader:
        rows = reader.all("meta_value", _ATTACHED)
    if not rows:
        return Erasures()
    with files.edit_staging(path, keys) as connection:
        connection.execute(statement("drop_meta"), (_ATTACHED,))
    try:
        return msgspec.msgpack.decode(rows[0][0], type=Erasures)
    except msgspec.MsgspecError, TypeError:
        raise Corrupt("The backup's records of erasures are damaged. Use another backup.") from None


def save(path: Path, manifest: Manifest, key: Key | None, read: Callable[[int], Erasures]) -> None:
    """Update a backup's file `*.later`. `read` returns the records after a time.

    Tombstones are appended, because they may come in thousands. Other erasures rewrite the file,
    because they also blank the values of earlier records.
    """
    with suppress(FileNotFoundError), path.open("r+b") as file:
        size, known, checksum = _HEADER.unpack(file.read(_HEADER.size).ljust(_HEADER.size))
        if _HEADER.size < size <= path.stat().st_size:
            if not (new := read(known)).records:
                return
            if all(record.is_tombstone for record in new.records):
                line = _encode_line(new, key)
                header = _HEADER.pack(size + len(line), new.known, crc32(line, checksum))
                for offset, content in (size, line), (0, header):  # the header commits the line
                    file.seek(offset)
                    file.write(content)
                    file.flush()
                    flush(file.fileno())
                return
    later = read(manifest.erased_at)
    line = _encode_line(later, key)
    checksum = crc32(manifest.sha256.encode() + line)
    write_whole(path, _HEADER.pack(_HEADER.size + len(line), later.known, checksum) + line)


def _encode_line(later: Erasures, key: Key | None) -> bytes:
    body = msgspec.msgpack.encode(later)
    if key is not None:
        body = EntryCipher(key).encrypt(_ATTACHED.encode(), body)
    return msgspec.json.encode(body) + b"\n"


def unseal(manifest: Manifest, key: Key | None) -> Erasures:
    """Return the records of the file `*.later` that a restore has put into a manifest."""
    later = Erasures()
    if manifest.later_erasures is msgspec.UNSET:
        return later
    size, _, checksum = _HEADER.unpack_from(manifest.later_erasures.ljust(_HEADER.size))
    lines = manifest.later_erasures[_HEADER.size : size]
    with suppress(msgspec.MsgspecError, Corrupt):
        if checksum == crc32(manifest.sha256.encode() + lines):
            for line in msgspec.json.Decoder(bytes).decode_lines(lines):
                body = EntryCipher(key).decrypt(_ATTACHED.encode(), line) if key else line
                later.add(msgspec.msgpack.decode(body, type=Erasures))
            return later
    raise Corrupt(
        f"The *.later file with the erasures of store {manifest.store_id!r} is damaged, so the "
        "store was not restored. Stop the workers, move that file away, restore, and erase again."
    )


def collect(
    node: Node,
    histories: ancestors.Ancestors,
    source_ids: Collection[str],
    target: str,
    *,
    replaced: int = 0,
    skip: int = 0,
) -> Erasures:
    """Read the records of a tenant's stores with these ids, except the incarnation `skip`.

    The incarnation `replaced`, which the caller has chosen, counts if it shares any history.
    """
    later = Erasures()
    related: set[int] = set()
    ids = {*source_ids, target}
    keys = {entry.key for entry in histories}
    # Read the audit first, so that a concurrent erasure does not look like a lost one.
    for store_id in ids:
        for incarnation, others in read_histories(node.system, store_id).items():
            if store_id not in source_ids and node.catalog.is_erased(incarnation):
                continue  # the id of an erased copy may serve for one test after another
            is_replaced = incarnation == replaced and any(entry.key in keys for entry in others)
            if is_replaced or ancestors.is_same_tenant(others, histories):
                related.add(incarnation)
        related.discard(skip)
        later.needed = max(later.needed, read_last_audited(node, store_id, related))
    stores = [record for id_ in ids for record in node.catalog.trash(id_)]
    live = map(node.catalog.get, ids)
    stores += [record for record in live if record and record.ready]
    for record in sorted(stores, key=lambda record: record.incarnation):
        if record.incarnation not in related:
            continue
        try:
            later.add(read_store(node, record))
        except (PyesdbError, OSError) as error:  # the audit shows whether that matters
            logger.info("The erasures of store %s cannot be read: %s", record.store_id, error)
    return later


def read_store(node: Node, record: c.Record, after: int = 0) -> Erasures:
    """Read the records of a live or a removed store, also if only other nodes have it."""
    read = partial(draft_erasure.read_erasures, after=after)
    if record.ready:
        return read_live(node, record, read)
    return read_removed(node, record, read)


def read_removed[T](node: Node, record: c.Record, read: Callable[[Reader], T]) -> T:
    """Read a store in the trash, also if only other nodes have it."""
    keys = node.keys.of(record.store_id)
    path = reconcile.trash_folder(node, record) / "store.db"
    if node.replication is None or path.exists():
        with open_file(path, keys) as reader:
            return read(reader)
    with staging.new_draft(node, record.store_id) as draft:
        node.replication.fetch_removed(record.store_id, record.incarnation, 0, draft.file)
        unpacking.unpack(draft.file, node.replica_keys.find(record), record.key)
        with open_file(draft.file, keys) as reader:
            return read(reader)


def repeat(path: Path, keys: Keys, later: Erasures, *, undo: Undo = False) -> ErasureCounts:
    """Check that no record is lost, and give a draft those that it lacks."""
    if not (later.known or later.needed):
        return ErasureCounts()
    is_lost = later.needed > max(later.known, draft_erasure.read_file(path, keys).known)
    if is_lost and undo is not True:
        raise _lost_records_error(later.needed)
    return draft_erasure.repeat(path, keys, later, undo=undo)


def _lost_records_error(time: int) -> ConflictError:
    return ConflictError(
        f"Data was erased at {to_datetime(min(time, LAST_US)).isoformat(timespec='seconds')}, and "
        "no readable store has the record of that erasure. The data would return, so nothing was "
        "changed. Use a later backup. Or stop the workers, pass "
        + named("undo_erasures", "undo_erasures")
        + ", and erase again."
    )
