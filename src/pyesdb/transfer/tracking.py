"""The names under which a target tracks one source, and the position that they record.

A restored store has a new name, but shares its first events with earlier stores. A shared event is
tracked under the name of the oldest store that has it. So all stores that share the event find it,
in whichever order they are copied.
"""

from contextlib import suppress
from hashlib import blake2b

import pyesdb
from pyesdb.model.error_text import SEE_ERRORS
from pyesdb.transfer.errors import SourceConflict
from pyesdb.transfer.export_format import EarlierSource, source_of
from pyesdb.transfer.sources import EventSource, SkippedEvent

POSITION_MAX = 1 << 62


class Tracking:
    """A source's progress in a target. `names` and `continues` are as in `EventSource`.

    An export that starts `after` a position continues the complete export if the target has
    recorded that position. Otherwise there is a gap, and the export gets its own names, so that the
    gap can be filled later.

    `inherited` is the position up to which a restore has given both stores the same events.
    """

    def __init__(
        self,
        target: pyesdb.Store,
        names: tuple[str, ...],
        continues: tuple[EarlierSource, ...],
        after: int,
        inherited: int = 0,
    ) -> None:
        self._target, self._after = target, after
        self._names, self._continues = names, continues
        if after:
            own = (f"{names[0]}+{after}",)
            earlier = tuple(EarlierSource(f"{e.source}+{after}", e.position) for e in continues)
            if self._read(own, earlier) or self.read() < after:
                self._names, self._continues = own, earlier
        elif inherited and target.tracked(name := f"{names[0]}+{inherited}"):
            # An earlier transfer has skipped that history with `after`.
            self._names = (name, *names)

    @property
    def source(self) -> str:
        """The source's own name."""
        return self._names[0]

    def name_at(self, position: int) -> str:
        """Return the name that tracks the event at a position."""
        return next((e.source for e in self._continues if position <= e.position), self.source)

    def has_boundary(self, last: int, position: int) -> bool:
        """Whether the event after position `last` has another name, and so needs a new batch."""
        return bool(last) and self.name_at(last) != self.name_at(position)

    def read(self) -> int:
        """Return the position up to which the target has the source's events.

        Raises SourceConflict if the target has events that a restore has removed from the source,
        unless this call or an earlier one was told to continue at the end of the shared events.
        """
        return self._read(self._names, self._continues)

    def _read(self, names: tuple[str, ...], continues: tuple[EarlierSource, ...]) -> int:
        newer = max(self._target.tracked(name) or 0 for name in names)
        for earlier in reversed(continues):
            recorded = self._target.tracked(earlier.source) or 0
            if newer < earlier.position < recorded and self._after != earlier.position:
                raise _lost_events_error(earlier, recorded)
            newer = max(newer, min(recorded, earlier.position))
        return newer

    def record_own_name(self, position: int) -> None:
        """Track shared events under the source's own name too, which callers may look up."""
        if self._continues:
            advance(self._target, self.source, position)


class ReusedPositions:
    """The positions that a restored source may have given to other events.

    A default name changes with the history, but a `source_id` does not. So its position may count
    events that the restore has lost. The target has the same events up to `inherited`.
    """

    def __init__(
        self,
        target: pyesdb.Store,
        reader: EventSource,
        source_id: str | None,
        inherited: int,
    ) -> None:
        self._target = target
        self._reader = reader
        self._source_id = source_id
        self._inherited = inherited
        self._shared_positions = [earlier.position for earlier in reader.continues]

    def check(self, skipped: SkippedEvent) -> None:
        """Look for a skipped event in a stream that has lost events. Raises SourceConflict."""
        if self._source_id is None or not self._shared_positions:
            return
        known = self._read_known_position()
        if skipped.position <= known:
            return
        stream = pyesdb.select.stream(skipped.stream)
        for event in self._target.read_all(select=stream, backwards=True, hidden=True):
            if event.id == skipped.id:
                return
        raise SourceConflict(
            "The source was restored, and the target lacks its event at position "
            f"{skipped.position}. Nothing was stored. Transfer under a new source name: the events "
            f"after position {known} if the restore has lost transferred events, and otherwise "
            f"those after {skipped.position}.",
            source=self._source_id,
            position=skipped.position,
        )

    def check_gap(self, recorded: int) -> None:
        """Raise SourceConflict if the recorded position may be in the gap of a set-back.

        No skipped event then shows that the target has events which the source has lost.
        """
        skipped = self._reader.last_skipped
        last = skipped.position if skipped else 0
        may_be_in_gap = any(last <= shared < recorded for shared in self._shared_positions)
        if self._source_id is None or not may_be_in_gap:
            return
        known = self._read_known_position()
        if known < recorded:
            raise SourceConflict(
                f"The source was restored, and lacks the transferred event at position {recorded}. "
                "Nothing was stored. Use a new target, or transfer the events after position "
                f"{known} under a new source name.",
                source=self._source_id,
                position=recorded,
            )

    def record(self, position: int) -> None:
        """Record that this history has supplied the events up to a position."""
        if self._source_id is None or not self._shared_positions:
            return
        with suppress(pyesdb.PyesdbError):  # the record only prevents a needless refusal
            advance(self._target, self._to_mark(self._reader.names[0]), position)

    def _read_known_position(self) -> int:
        """Return the position up to which the name cannot have counted another history's events."""
        shared = min(self._shared_positions)
        own = self._read_mark(self._reader.names[0])
        known = max(shared, own, self._inherited, self._reader.after)
        for earlier in self._reader.continues:
            known = max(known, min(earlier.position, self._read_mark(earlier.source)))
        return known

    def _read_mark(self, name: str) -> int:
        return self._target.tracked(self._to_mark(name)) or 0

    def _to_mark(self, name: str) -> str:
        history = name.rpartition(":")[0]  # without the digest, because a selection may change
        return to_mark("source-history", f"{history} {self._source_id}")


def find_inherited(target: pyesdb.Store, name: str, continues: tuple[EarlierSource, ...]) -> int:
    """Return the position up to which a restore or a copy has given both stores the same events.

    The name of a selection matches no history.
    """
    history = source_of(target, None)
    ancestors = {e.source: e.position for e in history.continues}
    for earlier in continues:
        if earlier.source == history.source:
            ancestors[earlier.source] = earlier.position
    shared = [min(e.position, ancestors.get(e.source, 0)) for e in continues]
    return max([ancestors.get(name, 0), *shared])


def to_mark(kind: str, subject: str) -> str:
    """Return a tracking name for a fact about a subject, which the name does not reveal."""
    return f"{kind}:{blake2b(subject.encode(), digest_size=16).hexdigest()}"


def advance(store: pyesdb.Store, name: str, position: int) -> None:
    """Record a position under a name, unless the store has that position or a later one."""
    if (store.tracked(name) or 0) < position < POSITION_MAX:
        with suppress(pyesdb.TrackingConflict):
            store.append(None, [], tracking=(name, position))


def _lost_events_error(earlier: EarlierSource, recorded: int) -> SourceConflict:
    return SourceConflict(
        f"The target has the events of {earlier.source!r} up to position {recorded}, but this "
        f"source was restored or copied from that store at position {earlier.position}. Nothing "
        f"was stored. Use a new target. {SEE_ERRORS}",
        source=earlier.source,
        position=earlier.position,
    )
