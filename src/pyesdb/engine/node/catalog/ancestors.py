"""Records which earlier stores a restored or copied store continues, and up to which position.

The record is a field of StoreCreated, so a listing opens no store. It is also a row in the store's
file, so every backup and every bucket has it, whichever release has written them.

Invariant: an entry claims only positions at which both stores were given the same event.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec.structs import replace

from pyesdb.engine.machine.state import load_last_state
from pyesdb.engine.sqlite.cipher import Keys
from pyesdb.engine.sqlite.files import edit_staging
from pyesdb.engine.sqlite.statements import statement
from pyesdb.engine.store.reader import open_file
from pyesdb.model.durations import LAST_US, to_datetime
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.results import SharedHistory

FIELD = "continues"
"""The name of the record in catalog events and in the table `meta`."""
ANCESTORS_MAX = 16
"""Only the newest entries are kept, because every listing of stores contains them."""
_Position = Annotated[int, msgspec.Meta(ge=0, le=POSITION_MAX)]


class Ancestor(msgspec.Struct, frozen=True, omit_defaults=True):
    """The stored form of a `SharedHistory`. It is validated, because clients upload backups."""

    store_id: Annotated[str, msgspec.Meta(max_length=63)]
    incarnation: _Position
    created: Annotated[int, msgspec.Meta(ge=0, le=LAST_US)]
    position: _Position
    is_relative: bool = False
    """True if the events came from a common ancestor, and not from this store: `add_relatives`."""

    @property
    def key(self) -> tuple[int, int]:
        """Identifies a history. Catalogs that begin at 1 use the same incarnations."""
        return self.incarnation, self.created

    def to_public(self) -> SharedHistory:
        """Convert the entry for `StoreInfo`."""
        created = to_datetime(self.created)
        return SharedHistory(self.incarnation, created, self.position, self.store_id)


Ancestors = tuple[Ancestor, ...]


def to_fields(ancestors: Ancestors) -> dict[str, object]:
    """Return the record as fields of a catalog event."""
    return {FIELD: msgspec.to_builtins(ancestors)} if ancestors else {}


def from_fields(fields: Mapping[str, object]) -> Ancestors:
    """Read the record from a catalog event."""
    return msgspec.convert(fields[FIELD], Ancestors) if FIELD in fields else ()


def to_meta_rows(created: int, ancestors: Ancestors) -> dict[str, str]:
    """Return the record as rows for the file of the store that was created at `created`."""
    return {FIELD: msgspec.json.encode((created, ancestors)).decode()} if ancestors else {}


def from_meta_rows(meta: Mapping[str, object]) -> Ancestors:
    """Read the record from a store's file.

    An earlier release leaves the source's row in a copy, even if it removes events from that copy.
    So the row counts only for the store for which it was written.
    """
    with suppress(KeyError, msgspec.MsgspecError):
        created, ancestors = msgspec.json.decode(str(meta[FIELD]), type=tuple[int, Ancestors])
        if created == meta["created"]:
            return ancestors
    return ()


def read_draft(path: Path, keys: Keys, source_id: str) -> Ancestors:
    """Return the ancestors of a draft, whose file still has the identity of its source."""
    with open_file(path, keys) as reader:
        meta, position = dict(reader.all("meta")), load_last_state(reader.all).position
    try:
        source = msgspec.convert(meta | {"store_id": source_id, "position": position}, Ancestor)
    except msgspec.ValidationError:  # the file does not say which history it has
        return ()
    return _cut((*from_meta_rows(meta), source), position)[-ANCESTORS_MAX:]


def add_earlier_ids(path: Path, keys: Keys, store_ids: Sequence[str]) -> None:
    """Record in a draft that its store has had these ids, so that their purges find it."""
    histories = read_draft(path, keys, "")
    if not histories:
        return
    own = histories[-1]
    ancestors = *histories[:-1], *(replace(own, store_id=store_id) for store_id in store_ids)
    with edit_staging(path, keys) as connection:
        for row in to_meta_rows(own.created, ancestors).items():
            connection.execute(statement("set_meta"), row)


def drop_relatives(ancestors: Ancestors) -> Ancestors:
    """Return only the stores that the events came from."""
    return tuple(entry for entry in ancestors if not entry.is_relative)


def is_same_tenant(histories: Ancestors, others: Ancestors) -> bool:
    """Whether two stores share a history that has had the id of either. Each ends with itself.

    A common source under a third id is not enough, because it may be the template of all tenants.
    """
    ids = {entry.store_id for entry in (*histories[-1:], *others[-1:])}
    first = drop_relatives(histories)
    second = drop_relatives(others)
    shared = {entry.key for entry in first} & {entry.key for entry in second}
    return any(entry.key in shared and entry.store_id in ids for entry in (*first, *second))


def add_relatives(ancestors: Ancestors, relatives: Ancestors) -> Ancestors:
    """Add the ancestors of another store, up to the last position that both stores share.

    So the second attempt at a restore also continues the first attempt.
    """
    own = {entry.key: entry.position for entry in ancestors}
    shared = [min(own[entry.key], entry.position) for entry in relatives if entry.key in own]
    if not shared:
        return ancestors
    others = tuple(replace(entry, is_relative=True) for entry in relatives if entry.key not in own)
    return (*ancestors, *_cut(others, max(shared))[-ANCESTORS_MAX // 2 :])[-ANCESTORS_MAX:]


def _cut(ancestors: Ancestors, position: int) -> Ancestors:
    return tuple(replace(entry, position=min(entry.position, position)) for entry in ancestors)
