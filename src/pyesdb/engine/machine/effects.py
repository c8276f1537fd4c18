"""Keeps the id of an effect for as long as the store has one of the effect's events.

An effect is an append whose command id has the form of an effect id (`is_lasting_id`). It is
recorded like any command. When that record is pruned, its id and outcome move to the table
`effect`.

Invariant: each row names the position of one of its append's events, and that event exists.
"""

from pyesdb.engine.machine.state import EFFECTS_SINCE
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.outcomes import Appended, decode_outcome
from pyesdb.model.commands import AppendEvents, Command
from pyesdb.model.raw_ids import is_lasting_id

RecordMap = dict[bytes, list[tuple[bytes, bytes]]]
"""Command id -> (content digest, encoded outcome), for the commands that have records."""

_NO_DIGEST = b""
"""The digest of a kept effect. It matches no command, so `recall_effect` decides."""


def load_effects(tx: Tx, ids: list[bytes], records: RecordMap) -> None:
    """Add the outcomes of the kept effects among these command ids to `records`."""
    lasting_ids = [id_ for id_ in ids if is_lasting_id(id_)]
    if lasting_ids and tx.meta["machine"] >= EFFECTS_SINCE:
        for id_, outcome in tx.find("effects", lasting_ids):
            records.setdefault(id_, []).append((_NO_DIGEST, outcome))


def recall_effect(tx: Tx, records: RecordMap, command: Command) -> Appended | None:
    """Return the first result of an effect that is repeated after `dedup_window`.

    The events may differ, because the code that builds them may have changed since. The streams
    may not, because the caller takes their names for the result from its command.
    """
    if tx.meta["machine"] < EFFECTS_SINCE or not is_lasting_id(command.id):
        return None
    for digest, encoded in records[command.id]:
        outcome = decode_outcome(encoded)
        if (
            isinstance(outcome, Appended)
            and _has_same_streams(tx, command, outcome)
            and _is_kept(tx, command.id, digest, outcome)
        ):
            return Appended(outcome.results, outcome.many, duplicate=True)
    return None


def _has_same_streams(tx: Tx, command: Command, outcome: Appended) -> bool:
    if not isinstance(command, AppendEvents) or command.many != outcome.many:
        return False
    if len(command.appends) != len(outcome.results):
        return False
    for part, (stream_id, count, _, _) in zip(command.appends, outcome.results, strict=True):
        stream = tx.stream(part.stream)
        if count and (stream is None or stream.id != stream_id):
            return False
    return True


def _is_kept(tx: Tx, id_: bytes, digest: bytes, outcome: Appended) -> bool:
    """Whether an effect is in the table, or only waits for the pruning of its record."""
    if digest == _NO_DIGEST:
        return True
    rows = tx.all("record", id_, digest)
    if not rows or rows[0][0] >= tx.now - tx.settings.dedup_window:
        return False
    return _find_remaining_event(tx, outcome) is not None


def keep_effect(tx: Tx, id_: bytes, encoded: bytes) -> None:
    """Keep a recorded outcome if it is an append of which the store still has an event."""
    outcome = decode_outcome(encoded)
    if isinstance(outcome, Appended) and (position := _find_remaining_event(tx, outcome)):
        tx.run("set_effect", id_, position, encoded)


def release_effects(tx: Tx, positions: list[int]) -> None:
    """After these events were removed, delete the effects that have no other event."""
    if tx.meta["machine"] >= EFFECTS_SINCE:
        for id_, encoded in tx.find("effects_at", positions):
            tx.run("drop_effect", id_)
            keep_effect(tx, id_, encoded)


def _find_remaining_event(tx: Tx, outcome: Appended) -> int | None:
    """Return the position of the last event that remains of an append."""
    for _, count, _, last in reversed(outcome.results):
        if count and (rows := tx.all("last_event_between", last - count + 1, last)):
            return rows[0][0]
    return None
