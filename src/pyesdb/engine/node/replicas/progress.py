"""Reads the last applied entry of a local replica, without starting or creating the replica."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from pyesdb.engine.log.periods import Progress
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.reconcile import trash_folder
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.cipher import read_owner
from pyesdb.engine.sqlite.errors import typed_errors
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading import progress
from pyesdb.engine.store.writing.applier import last_close_in
from pyesdb.model.names import SYSTEM, check_store_id


def read_progress(node: Context, store_id: str, incarnation: int) -> Progress:
    """Return entry 0 if there is no replica. Raises PyesdbError if its file cannot be read."""
    keys = node.keys.of(store_id, node.catalog.id_of(incarnation) if incarnation else "")
    for path in _replica_paths(node, store_id, incarnation):
        if (owner := read_owner(path)) and owner.incarnation != incarnation:
            continue  # the key of that store may be gone
        with typed_errors(path):
            if not path.exists():
                continue
            with closing(Reader(path, read_only=False, keys=keys)) as reader, reader.transaction():
                meta, state = files.identity_of(reader.connection), progress.state(reader)
        if meta.get("incarnation") == incarnation:
            return Progress(state.seq, state.clock, last_close_in(meta).entry)
    return Progress()


def _replica_paths(node: Context, store_id: str, incarnation: int) -> list[Path]:
    """List a replica's possible paths, including previous store ids and the trash."""
    if not incarnation:
        return [node.layout.file(SYSTEM)]
    check_store_id(store_id)
    known_id = node.catalog.id_of(incarnation) or store_id
    ids, removed = [store_id, known_id], list[Path]()
    for record in node.catalog.get(known_id), *node.catalog.trash(known_id):
        if record is not None and record.incarnation == incarnation:
            ids += node.catalog.previous_ids(record) if record.recovered else []
            removed.append(trash_folder(node, record) / "store.db")
    return [*map(node.layout.file, dict.fromkeys(ids)), *removed]
