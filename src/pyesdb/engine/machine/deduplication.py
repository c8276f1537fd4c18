"""Recorded outcomes: a repeated command gets its first outcome and stores nothing.

A success reserves the command's id for `dedup_window`. A refusal is replayed only for the same id
and content, so a caller may reuse the id with other content. A refusal by a freeze, a removal or a
limit also requires the same expiry, so a new call with the same id is evaluated again.
After the window, only the ids of effects remain (`effects`).
"""

from collections.abc import Sequence

from pyesdb.engine.machine.effects import RecordMap, keep_effect
from pyesdb.engine.machine.refusals import refuse
from pyesdb.engine.machine.state import EFFECTS_SINCE
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.outcomes import Appended, Outcome, Refused, decode_outcome, encode_outcome
from pyesdb.model.commands import Command
from pyesdb.model.raw_ids import is_lasting_id

_TRANSIENT_CODES = ("store_frozen", "store_removed")
PRUNE_EVERY = 1000
"""The number of commands between two runs of `prune_outcomes`."""
_PRUNE_ROWS = 2000
_END = b"\xff" * 17, b""
"""Sorts after the id and digest of every record."""


def load_outcomes(tx: Tx, ids: Sequence[bytes], *, recent: bool = True) -> RecordMap:
    """Read the recorded outcomes of commands. With `recent`, also search the recent events."""
    records: RecordMap = {}
    for id_, digest, outcome in tx.find("records" if recent else "indexed_records", ids):
        records.setdefault(id_, []).append((digest, outcome))
    return records


def find_outcome(records: RecordMap, command: Command) -> Outcome | None:
    """Return the recorded outcome of a command, or None if the command is new."""
    rows = records.get(command.id)
    if not rows:
        return None
    refusal: Outcome | None = None
    for digest, encoded in rows:
        outcome = decode_outcome(encoded)
        if not isinstance(outcome, Refused):
            if digest != command.digest:
                return refuse("command_mismatch")
            if isinstance(outcome, Appended):
                return Appended(outcome.results, outcome.many, duplicate=True)
            return outcome
        if digest == command.digest and _applies_to(outcome, command):
            refusal = outcome
    return refusal


def _applies_to(refusal: Refused, command: Command) -> bool:
    """A refusal that records an expiry applies only to copies of that call, not to a new call."""
    is_transient = refusal.code in _TRANSIENT_CODES or "expires" in refusal.fields
    return not is_transient or refusal.fields.get("expires") == command.expires


def record_outcome(tx: Tx, records: RecordMap, command: Command, outcome: Outcome) -> bytes:
    """Record a new command's outcome, and return the encoded outcome."""
    encoded = encode_outcome(outcome)
    id_ = command.id
    tx.new_records += (id_, command.digest, tx.now, encoded)
    if id_ > tx.newest_record:
        tx.newest_record = id_
    records.setdefault(id_, []).append((command.digest, encoded))
    return encoded


def prune_outcomes(tx: Tx) -> None:
    """Delete old records among the next 2000 ids. This needs no time index and no long pause."""
    cursor = tx.meta.get("prune_after", b"")
    last = tx.all("later_record", cursor, _PRUNE_ROWS - 1)
    oldest = tx.now - tx.settings.dedup_window
    bounds = cursor, *(last[0] if last else _END), oldest
    if tx.meta["machine"] >= EFFECTS_SINCE:
        for id_, encoded in tx.all("old_records_of_version_8", *bounds):
            if is_lasting_id(id_):
                keep_effect(tx, id_, encoded)
    tx.run("drop_old_records", *bounds)
    if tx.has_recent:
        tx.run("drop_old_recent_records", *bounds)
    tx.set_meta("prune_after", last[0][0] if last else b"")
