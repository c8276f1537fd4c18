"""Makes an effect happen once: keeps its id as long as its events, and marks those events.

An effect is an append whose command id has the form of an effect id (`is_lasting_id`). It is
recorded like any command. When that record is pruned, its id and outcome move to the table
`effect`.

The event ids that are derived from an effect id get a mark, because a restore does not change them.
For a marked event, `RecordedEvent.effect_id` ignores `created` and `version`. Release 0.6.0 ignores
the mark instead, so its consumers would derive other effect ids for that event than newer ones, and
a redelivery would repeat an effect. So no event is marked while such consumers may run. The id of a
newer consumer has the mark, too.

Invariant: each row names the position of one of its append's events, and that event exists.
"""

from msgspec.structs import replace

from pyesdb.engine.machine.state import EFFECTS_SINCE
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.calls.outcomes import Appended, Decided, decode_outcome, encode_outcome
from pyesdb.model.commands import AppendEvents, Command, StreamAppend, stream_append
from pyesdb.model.events import Record
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.names import EVENTS
from pyesdb.model.raw_ids import derive_raw_id, has_mark, is_lasting_id, to_stored_id

RecordMap = dict[bytes, list[tuple[bytes, bytes]]]
"""Command id -> (content digest, encoded outcome), for the commands that have records."""

MARKS_FROM = "marks_from"
"""The `meta` key for the time from which events are marked. Without the key, they always are."""
ORIGINS_SINCE = 8
ORIGIN = "origin"
"""The `meta` key for the number that is mixed into marked ids (`node.origins`). 0 means none."""
DEPLOY_US = 86_400_000_000
"""How long consumers of both releases are expected to run side by side."""
_NEVER = POSITION_MAX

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
    if isinstance(outcome, Decided):  # its digest would confirm a guess of an erased name
        encoded = encode_outcome(Appended(outcome.results, outcome.many, outcome.duplicate))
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


def mark_events(tx: Tx, command: AppendEvents) -> AppendEvents:
    """Return an append as it is to be stored. Ids that the caller has chosen stay unchanged."""
    if not is_lasting_id(command.id) or tx.meta["machine"] < EFFECTS_SINCE:
        return command
    if tx.now < tx.meta.get(MARKS_FROM, 0):
        return command
    counts: dict[str, int] = {}
    parts: list[StreamAppend] = []
    for part in command.appends:
        offset = counts.get(part.stream, 0)
        counts[part.stream] = offset + len(part.events)
        stream = None if part.stream == EVENTS else part.stream
        events = [
            _mark_event(event, derive_raw_id(command.id, stream, number), tx.meta.get(ORIGIN))
            for number, event in enumerate(part.events, offset)
        ]
        parts.append(stream_append(part.stream, part.expected, events))
    return replace(command, appends=tuple(parts))


def _mark_event(event: Record, derived_id: bytes, origin: int | None) -> Record:
    if event[1] != derived_id:
        return event
    return event[0], to_stored_id(derived_id, origin), *event[2:]


def delay_marks(tx: Tx) -> None:
    """At the upgrade of a store that was in use, assume that its consumers are not upgraded yet."""
    has_subscriptions = tx.all("subscription_cursors")[0][0] is not None
    if has_subscriptions:
        tx.set_meta(MARKS_FROM, _NEVER)
    elif tx.state.position:  # followers do not claim, so they get only the time of one deploy
        tx.set_meta(MARKS_FROM, tx.now + DEPLOY_US)


def record_consumer(tx: Tx, consumer: bytes) -> None:
    """At a claim: a consumer of 0.6.0 stops the marks, and a newer one schedules their return."""
    is_stopped = tx.meta.get(MARKS_FROM) == _NEVER
    if has_mark(consumer):
        if is_stopped:
            tx.set_meta(MARKS_FROM, tx.now + DEPLOY_US)
    elif not is_stopped and tx.meta["machine"] >= EFFECTS_SINCE:
        tx.set_meta(MARKS_FROM, _NEVER)
