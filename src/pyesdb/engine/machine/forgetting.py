"""`Forget`: erases the names and texts that remain after their events were removed.

A scavenge removes events, but related data remains: unused names of streams, types and tags, custom
metadata, and recorded outcomes that quote a name or a reason. The proposer of the command has
listed these items. Each item is checked again here, because it may be in use by now.

Invariant: an id of a stream, type or tag is never reused, because readers in every process cache
the names of ids. The row with the highest id is therefore kept, and only its name is erased.
"""

from typing import Any

from pyesdb.engine.machine.erased import KEY, MARK, erased_name
from pyesdb.engine.machine.state import ACTIVE
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.outcomes import (
    Appended,
    Done,
    Outcome,
    Refused,
    decode_outcome,
    encode_outcome,
)
from pyesdb.model.commands import Cleaned, Forget
from pyesdb.model.refusals import NAMES

FORGOTTEN = "forgotten"
CLEAN = "clean"
_Statements = tuple[str, str, str]
_TYPE: _Statements = ("unused_type", "rename_type", "drop_type")
_TAG: _Statements = ("unused_tag", "rename_tag", "drop_tag")
_GONE = ("stream_deleted", "stream_tombstoned")


def forget(tx: Tx, command: Forget) -> Done:
    """Erase unused names and texts. The outcome is the number of erased items."""
    tx.flush()
    count = sum(_erase_stream_name(tx, id_, command.id) for id_ in command.streams)
    count += sum(_erase_name(tx, _TYPE, id_, tx.types) for id_ in command.types)
    count += sum(_erase_name(tx, _TAG, id_, tx.tags) for id_ in command.tags)
    count += sum(_erase_record(tx, *key) for key in command.records)
    if count:
        record_removals(tx, count)
    return Done(count)


def record_rewrite(tx: Tx, command: Cleaned) -> Done:
    """Record the removal count at which the file was last rewritten."""
    tx.set_meta(CLEAN, command.removed)
    return Done()


def record_removals(tx: Tx, count: int) -> None:
    """Record that the file holds erased data, so that the next scavenge rewrites the file."""
    tx.set_meta(FORGOTTEN, tx.meta.get(FORGOTTEN, 0) + count)


def _erase_stream_name(tx: Tx, id_: int, key: bytes) -> bool:
    """Replace the name of a stream by a digest, and delete its custom metadata."""
    rows = tx.all("stream_left", id_)
    if not rows or rows[0][1] == ACTIVE or rows[0][0].startswith(MARK) or rows[0][2]:
        return False
    name = rows[0][0]
    if KEY not in tx.meta:
        tx.set_meta(KEY, key)
    digest = erased_name(name, tx.meta)
    # the first release did not find an erased name, and created the stream again
    duplicates = tx.all("stream_named", digest)
    if duplicates:
        tx.run("rename_stream", f"{digest}-{duplicates[0][0]}", duplicates[0][0])
    tx.run("erase_stream", digest, duplicates[0][1] if duplicates else rows[0][1], id_)
    if name in tx.streams:  # a later command of this entry may revive the stream
        tx.streams[name].erased = True
    return True


def _erase_name(tx: Tx, statements: _Statements, id_: int, cached_ids: dict[str, int]) -> bool:
    """Delete a type or tag that no event uses."""
    unused, rename, drop = statements
    rows = tx.all(unused, id_)
    if not rows:
        return False
    name, has_highest_id = rows[0]
    if has_highest_id and name.startswith(MARK):
        return False
    if has_highest_id:
        tx.run(rename, f"{MARK}{id_}", id_)
    else:
        tx.run(drop, id_)
    cached_ids.pop(name, None)
    return True


def _erase_record(tx: Tx, id_: bytes, digest: bytes) -> bool:
    """Delete a recorded outcome if it is older than `dedup_window`; otherwise erase its texts."""
    rows = tx.all("record", id_, digest)
    if not rows:
        return False
    time, encoded = rows[0]
    if time < tx.now - tx.settings.dedup_window:
        if isinstance(decode_outcome(encoded), Appended):  # may be stored in a recent event
            tx.index_recent()
        tx.run("drop_record", id_, digest)
        return True
    redacted = encode_outcome(_strip_texts(decode_outcome(encoded)))
    if redacted == encoded:
        return False
    tx.run("set_record", redacted, id_, digest)
    return True


def quotes_text(encoded: bytes) -> bool:
    """Whether a recorded outcome contains a name or another text."""
    return encode_outcome(_strip_texts(decode_outcome(encoded))) != encoded


def mentions_deleted_stream(encoded: bytes) -> bool:
    """Whether a recorded outcome names a stream that was deleted or tombstoned."""
    outcome = decode_outcome(encoded)
    if not isinstance(outcome, Refused) or outcome.code not in _GONE:
        return False
    return bool(outcome.fields.get("stream")) or encode_outcome(outcome) != encoded  # has a text


def _strip_texts(outcome: Outcome) -> Outcome:
    match outcome:
        case Refused():
            blanks = {name: "" for name in NAMES if name in outcome.fields}
            return Refused(outcome.code, outcome.fields | blanks)
        case Done():
            return Done(_blank_texts(outcome.value))
        case Appended():
            return outcome


def _blank_texts(value: Any) -> Any:
    if isinstance(value, (str, bytes)):
        return value[:0]
    if isinstance(value, (list, tuple)):
        return [_blank_texts(part) for part in value]  # pyright: ignore[reportUnknownVariableType]
    return value
