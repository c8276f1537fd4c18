"""Passes erasures, purges and changed tokens to the directories that this node has backed up into.

Invariants: an update neither adds nor deletes a backup. It writes only into a directory that has
this database's catalog record, and only beside this database's backups.
"""

import os
import time
from functools import partial
from hashlib import sha256
from pathlib import Path

from msgspec.structs import replace

from pyesdb.engine.node import erasure_audit as audit
from pyesdb.engine.node.backups import catalog_record, erased_backups, later_erasures
from pyesdb.engine.node.backups.backup_files import backups_in, try_read_manifest
from pyesdb.engine.node.backups.catalog_summary import summarize
from pyesdb.engine.node.catalog import catalog as c
from pyesdb.engine.node.catalog.streams import read_events
from pyesdb.engine.node.locking import run_locked
from pyesdb.engine.node.node import Node
from pyesdb.engine.sqlite import cipher
from pyesdb.engine.sqlite.backup_format import LATER, Manifest
from pyesdb.model.console_records import ACTION_PREFIX
from pyesdb.model.errors import NotFound, PyesdbError

_LOCK = "$backups"
"""Keeps one thread or process from writing an older state over a newer one."""
_WAIT_S = 15.0
_ERASURES = c.REDACTION_FINISHED, audit.PERSON_ERASED, audit.STREAMS_ERASED


def _locate_note(node: Node, directory: str) -> Path:
    """A copy of the data directory has the same database id, so it needs notes of its own."""
    names = f"{os.path.realpath(node.base)} {os.stat(node.base).st_ino} {directory}"
    return node.layout.backup_directories / f"{sha256(os.fsencode(names)).hexdigest()[:16]}.path"


def remember(node: Node, directory: Path) -> list[str]:
    """Remember a directory that has got its catalog record, and `update`. Return the problems."""
    name = os.path.abspath(directory)
    try:
        if not (note := _locate_note(node, name)).exists():
            catalog_record.write_whole(note, os.fsencode(name))
    except (PyesdbError, OSError) as error:
        return [f"Later erasures will reach {name} only with the next backup run: {error}"]
    return update(node)


def update(node: Node) -> list[str]:
    """Bring all remembered directories up to date. Return the problems instead of raising them."""
    problems: list[str] = []
    for note in sorted(node.layout.backup_directories.glob("*.path")):
        try:
            directory = os.fsdecode(note.read_bytes())
            if note == _locate_note(node, directory):
                _update_directory(node, Path(directory))
        except (PyesdbError, OSError) as error:
            problems.append(
                "A directory of backups may lack erasures and changed tokens. Back up into it "
                f"again, or delete {note} if it is gone for good. ({error})"
            )
    return problems


def _update_directory(node: Node, directory: Path) -> None:
    """Follow the audit, so that an update also writes what an earlier one could not."""
    run_locked(node, _LOCK, time.monotonic() + _WAIT_S, lambda: _update_tokens(node, directory))
    status = directory.stat()
    key = directory, status.st_dev, status.st_ino  # another disk may have been mounted there
    position = node.backup_positions.get(key, 0)
    head = node.catalog.count()[1]
    changes = {(event.type, event.stream) for event in read_events(node.system, "$all", position)}
    if any(kind == c.ERASED for kind, _ in changes):
        erased_backups.mark(directory, node.database, node.catalog.purged_by_id())
    ids = {stream.removeprefix(ACTION_PREFIX) for kind, stream in changes if kind in _ERASURES}
    if position:  # a restore may have undone an erasure that an earlier update has written
        ids |= {stream.removeprefix(c.PREFIX) for kind, stream in changes if kind == c.READY}
    errors: list[Exception] = []
    for store_id in ids:
        try:
            update_store(node, directory, store_id)
        except (PyesdbError, OSError) as error:  # a damaged store must not stop the others
            errors.append(error)
    if errors:
        raise errors[0]
    node.backup_positions[key] = head


def _update_tokens(node: Node, directory: Path) -> None:
    """A token that the catalog does not know stays, because the catalog may have been rebuilt."""
    record = catalog_record.read(directory, node.database)
    if record is None:
        raise NotFound(f"{directory} is missing, or has no record of this database.")
    recorded = record.catalog.tokens
    tokens = [token for token in recorded or () if not node.catalog.token(token.name)]
    tokens += summarize(node).tokens or ()
    if recorded is not None and set(tokens) != set(recorded):
        summary = replace(record.catalog, guarded=True, tokens=tuple(tokens))
        catalog_record.write(directory, node.database, summary, record.stores, always=True)


def update_store(node: Node, directory: Path, store_id: str) -> None:
    """Write the records that a store's newest backup lacks into a file beside that backup."""
    record = node.catalog.get(store_id)
    if record is None or not (record.ready or record.in_trash):
        return
    incarnations = {history.incarnation for history in record.histories}
    last_time = audit.read_last_audited(node, store_id, incarnations)
    ids = [*node.catalog.previous_ids(record), store_id] if last_time else []
    for path in reversed([path for id_ in ids for path in backups_in(directory, id_)]):
        manifest = try_read_manifest(path)
        if manifest and manifest.database == node.database and manifest.incarnation in incarnations:
            if last_time > manifest.erased_at:
                action = partial(_write_erasures, node, record, path, manifest)
                run_locked(node, _LOCK, time.monotonic() + _WAIT_S, action)
            return


def _write_erasures(node: Node, record: c.Record, path: Path, manifest: Manifest) -> None:
    keys = node.keys.of(record.store_id, manifest.store_id)
    key = manifest.key and cipher.key_for(manifest.key, keys, path)
    read = partial(later_erasures.read_store, node, record)
    later_erasures.save(path.with_name(path.name + LATER), manifest, key, read)
