"""Chooses the origin of a restored or copied store. An empty store gets `Record.new_origin`.

A new tenant may take the id of a purged one, and use the same texts for `to_command_id`. Without an
origin, the events of both would give the same effect ids (`machine.effects`).

Invariant: a history keeps its origin under one id, or keeps having none. Otherwise an event that is
appended again after a set-back would repeat its effects. So a copy under another id remembers the
origin of its source, in case it takes that id again.
"""

from pathlib import Path

from pyesdb.engine.machine.effects import ORIGIN
from pyesdb.engine.node.catalog import ancestors
from pyesdb.engine.node.catalog.catalog import Record
from pyesdb.engine.sqlite.cipher import Keys
from pyesdb.engine.store.reader import open_file


def build_draft_rows(record: Record, path: Path, keys: Keys) -> dict[str, int]:
    """Return the `meta` rows for a draft, whose file still has the identity of its source."""
    if not record.new_origin:
        return {}
    with open_file(path, keys) as reader:
        meta = dict(reader.all("meta"))
    sources = ancestors.drop_relatives(record.continues)
    source_id = sources[-1].store_id if sources else meta["store"]  # a recovery renames no file
    if source_id == record.store_id:
        return {}
    origin = meta.get(ORIGIN, 0)
    default = origin if record.is_replacement else record.new_origin
    return {
        ORIGIN: meta.get(f"{ORIGIN} {record.store_id}", default),
        f"{ORIGIN} {source_id}": origin,
    }
