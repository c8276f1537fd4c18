"""The names under which a target tracks one source, and the position that they record.

A restored store has a new name, but shares its first events with earlier stores. A shared event is
tracked under the name of the oldest store that has it. So all stores that share the event find it,
in whichever order they are copied.
"""

import pyesdb
from pyesdb.transfer.errors import SourceConflict
from pyesdb.transfer.export_format import EarlierSource, source_of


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
            self._names = (
                name,
                *names,
            )  # an earlier transfer has skipped that history with `after`

    @property
    def source(self) -> str:
        """The source's own name."""
        return self._names[0]

    def name_at(self, position: int) -> str:
        """Return the name that tracks the event at a position."""
        return next((e.source for e in self._continues if position <= e.position), self.source)

    def has_boundary(self, last: int, position: int) -> bool:
        """Whether the event after position `last` has another name, and so needs a new batch."""
        return bool(self._continues and last) and self.name_at(last) != self.name_at(position)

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
        if self._continues and (self._target.tracked(self.source) or 0) < position:
            self._target.append(None, [], tracking=(self.source, position))


def find_inherited(target: pyesdb.Store, name: str, continues: tuple[EarlierSource, ...]) -> int:
    """Return the position up to which a restore or a copy has given both stores the same events.

    The name of a selection matches no history. If the source was restored from the target, and the
    target has hidden all shared events, the transfer is meant to bring them back.
    """
    history = source_of(target, None)
    ancestors = {e.source: e.position for e in history.continues}
    for earlier in continues:
        if earlier.source == history.source:
            visible = target.read_all(before=earlier.position + 1, limit=1, hidden=False).first()
            if visible is None:
                return 0
            ancestors[earlier.source] = earlier.position
    shared = [min(e.position, ancestors.get(e.source, 0)) for e in continues]
    return max([ancestors.get(name, 0), *shared])


def is_restored_from(target: pyesdb.Store, name: str) -> bool:
    """True if the target began as a restore or a copy of the source with this name."""
    return any(earlier.source == name for earlier in source_of(target, None).continues)


def _lost_events_error(earlier: EarlierSource, recorded: int) -> SourceConflict:
    return SourceConflict(
        f"The target has the events of {earlier.source!r} up to position {recorded}, but this "
        f"source was restored or copied from that store at position {earlier.position}. Nothing "
        "was stored. Use a new target, or keep those events and add the source's own: copy or "
        f"export once with only the events after position {earlier.position}.",
        source=earlier.source,
        position=earlier.position,
    )
