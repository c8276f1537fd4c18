"""Records the types and tags of the events that scavenges have removed.

The tables store digests, because a scavenge erases unused names.

For projections that were behind, `removed_type` has the highest removed position of each type. Two
types with one digest can only raise a position. The row `ANY_TYPE` covers the events that were
removed before the first record.

For a decider's selector, `removed_tag` has the lowest removed position of each pair of tag and
type. Every event also counts under the tag `_ANY_TAG`. Two names with one digest can only cause a
refusal. A deleted event leaves no row there, so neither does an erased one.
"""

from binascii import crc_hqx
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from hashlib import blake2b

from pyesdb.engine.machine.indexes import Ask
from pyesdb.engine.machine.tick_counts import count_removed
from pyesdb.engine.machine.transaction import Tx
from pyesdb.engine.sqlite.statements import Row
from pyesdb.model.erasures import ANY_TYPE, digest_selected_types, digest_type
from pyesdb.model.formats.encoding import decode_tags
from pyesdb.model.names import EVENTS
from pyesdb.model.selectors import Clause, Selector

RECORDS_REMOVED_TYPES_SINCE = 6
RECORDS_REMOVED_TAGS_SINCE = 8
_KEY = "removed_tags"
"""The `meta` row with the key of the digests. It exists once the table may have a row."""
_ANY_TAG = ""


def record_removed_types(tx: Tx, positions: Mapping[str, int]) -> None:
    """Record the last removed position of each type. Call this before the counters are lowered."""
    if tx.meta["machine"] < RECORDS_REMOVED_TYPES_SINCE:
        return
    if not tx.all("removed_type", ANY_TYPE):
        was_scavenged = count_removed(tx.all, tx.state) > 0
        tx.run("raise_removed_type", ANY_TYPE, tx.state.position if was_scavenged else 0)
    for type_, position in positions.items():
        tx.run("raise_removed_type", digest_type(type_), position)


def find_last_removed(query: Callable[..., list[Row]], selector: Selector | None) -> int | None:
    """Return a position after which no selected event was removed. None: the types cannot tell."""
    digests = digest_selected_types(selector)
    if digests is None or dict(query("meta"))["machine"] < RECORDS_REMOVED_TYPES_SINCE:
        return None
    rows = [row for key in digests for row in query("removed_type", key)]
    return max((position for (position,) in rows), default=None)


class RemovedTags:
    """Collects the pairs of one step of a scavenge, because most of them occur in many streams."""

    def __init__(self, tx: Tx) -> None:
        self._tx = tx
        self._positions = defaultdict[str, dict[str, int]](dict)
        """The lowest position, by type and tag."""

    def add(self, stream: str, events: list[Row]) -> None:
        """Add rows of `events_to_sweep`."""
        tx = self._tx
        is_system = stream.startswith("$") and stream != EVENTS  # no decider folds such a stream
        if is_system or tx.meta["machine"] < RECORDS_REMOVED_TAGS_SINCE:
            return
        _, _, last_deleted = tx.all("last_deleted", tx.streams[stream].id)[0]
        for version, position, _, type_, _, _, _, _, _, tags, _ in events:
            if version > last_deleted:
                by_tag = self._positions[type_]
                for tag in _ANY_TAG, *decode_tags(tags):
                    by_tag[tag] = min(position, by_tag.get(tag, position))

    def write(self, new_key: bytes) -> None:
        """Store the pairs. A store's first pair sets the key of all its digests."""
        tx = self._tx
        if self._positions and _KEY not in tx.meta:
            tx.set_meta(_KEY, new_key)
        for type_, by_tag in self._positions.items():
            key = tx.meta[_KEY]
            type_digest = _digest_type(type_, key)
            rows = [(_digest_tag(tag, key), type_digest, at) for tag, at in by_tag.items()]
            tx.run_many("lower_removed_tag", sorted(rows))


def may_select_removed(query: Ask, clauses: Iterable[Clause], until: int) -> bool:
    """Whether a clause may match a recorded event up to a position. It ignores patterns."""
    rows = query("meta_value", _KEY)
    return bool(rows) and any(_may_match(query, clause, until, rows[0][0]) for clause in clauses)


def _may_match(query: Ask, clause: Clause, until: int, key: bytes) -> bool:
    types = None
    if clause.types is not None:
        types = {_digest_type(type_, key) for type_ in clause.types}
    for tag in clause.tags or (_ANY_TAG,):
        rows = query("types_of_removed_tag", _digest_tag(tag, key), until)
        types = {type_ for (type_,) in rows if types is None or type_ in types}
        if not types:
            return False
    if clause.streams is None:
        return True
    return any(query("pruned_since_deletion", stream) for stream in clause.streams)


def _digest_type(type_: str, key: bytes) -> int:
    return int.from_bytes(blake2b(type_.encode(), digest_size=4, key=key).digest(), signed=True)


def _digest_tag(tag: str, key: bytes) -> int:
    """Tags that differ only in their last bytes share a prefix, so a step changes few pages."""
    name = tag.encode()
    prefix = crc_hqx(name[:-3], 0).to_bytes(2)
    return int.from_bytes(prefix + blake2b(name, digest_size=6, key=key).digest(), signed=True)
