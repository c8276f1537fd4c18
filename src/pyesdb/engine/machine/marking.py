"""Marks the event ids that are derived from an effect id, because a restore does not change them.

For a marked event, `RecordedEvent.effect_id` ignores `created` and `version`. Release 0.6.0 ignores
the mark instead, so its consumers would derive other effect ids for that event than newer ones, and
a redelivery would repeat an effect. So no event is marked while such consumers may run. The id of a
newer consumer has the mark, too.
"""

from msgspec.structs import replace

from pyesdb.engine.machine.state import EFFECTS_SINCE
from pyesdb.engine.machine.transaction import Tx
from pyesdb.model.commands import AppendEvents, StreamAppend, stream_append
from pyesdb.model.events import Record
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.names import EVENTS
from pyesdb.model.raw_ids import derive_raw_id, has_mark, is_lasting_id, with_mark

MARKS_FROM = "marks_from"
"""The `meta` key for the time from which events are marked. Without the key, they always are."""
DEPLOY_US = 86_400_000_000
"""How long consumers of both releases are expected to run side by side."""
_NEVER = POSITION_MAX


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
            _mark_event(event, derive_raw_id(command.id, stream, number))
            for number, event in enumerate(part.events, offset)
        ]
        parts.append(stream_append(part.stream, part.expected, events))
    return replace(command, appends=tuple(parts))


def _mark_event(event: Record, derived_id: bytes) -> Record:
    return (event[0], with_mark(derived_id), *event[2:]) if event[1] == derived_id else event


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
