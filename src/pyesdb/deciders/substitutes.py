"""Chooses among the snapshots that other code of an application has stored for a stream."""

from contextlib import suppress

from pyesdb.deciders.snapshots import SnapshotCodec, get_first_version
from pyesdb.model.errors import RequestError
from pyesdb.model.results import Snapshot

_ADOPT = (
    "Their snapshot has no version. If its state is still right, pass version=1 to the Decider, "
    "which then adopts the snapshot."
)
_OTHER = "Their snapshot has another version, initial state or class."
_GO_BACK = "To use it, go back to that declaration."
_COPY = "If still right, copy the snapshot to the source {!r} with record_snapshot."
_RENAMED = "The source {!r} has their snapshot."
_CONVERT = "The source {!r} has their snapshot, but {}. Record a converted one under {!r}."


class Substitutes[S]:
    """The snapshots of other sources that leave no gap before a stream's first visible version."""

    def __init__(
        self, codec: SnapshotCodec[S], snapshots: list[Snapshot], first_version: int
    ) -> None:
        self._codec = codec
        covering = [snapshot for snapshot in snapshots if snapshot.version + 1 >= first_version]
        self._covering = sorted(covering, key=_rank, reverse=True)
        self._snapshots = list(filter(codec.is_namesake, self._covering))

    def find_fitting(self) -> Snapshot | None:
        """Return a snapshot that holds the state that the decider would compute now."""
        return next(filter(self._codec.fits, self._snapshots), None)

    def find_adoptable(self) -> Snapshot | None:
        """Return the newest snapshot that the decider may adopt."""
        return next(filter(self._codec.may_adopt, self._snapshots), None)

    def advise(self) -> str:
        """Say how a decider that can use none of the snapshots could use one. "" if none exists."""
        codec = self._codec
        for snapshot in self._snapshots:
            is_unversioned = codec.version in (None, 1) and codec.is_unversioned(snapshot)
            if not (is_unversioned or codec.has_same_version(snapshot)):
                continue
            if problem := self._describe_misfit(snapshot):
                return _CONVERT.format(snapshot.source, problem, codec.source)
            return _ADOPT if is_unversioned else f"{_OTHER} {self._advise_copy(snapshot)}"
        if self._snapshots:
            return f"{_OTHER} {_GO_BACK}"
        for snapshot in self._covering:
            if "made_by" in snapshot.metadata and self._can_decode(snapshot):
                return f"{_RENAMED.format(snapshot.source)} {self._advise_copy(snapshot)}"
        return ""

    def _describe_misfit(self, snapshot: Snapshot) -> str:
        """Say why the state's class cannot hold a snapshot's data. "" if it can."""
        try:
            names = sorted(self._codec.find_dropped_fields(snapshot))
        except RequestError:  # its text may have values of the state
            return "it does not decode as this decider's state"
        return f"the state's class would drop {', '.join(map(repr, names))}" if names else ""

    def _advise_copy(self, snapshot: Snapshot) -> str:
        """Advise a copy, unless it would lose a field, or has begun with another initial state."""
        with suppress(RequestError):  # the class of the initial state was renamed
            if self._describe_misfit(snapshot) or not self._codec.has_same_initial_state(snapshot):
                return _GO_BACK
        return _COPY.format(self._codec.source)

    def _can_decode(self, snapshot: Snapshot) -> bool:
        try:
            self._codec.decode(snapshot.data)
        except RequestError:
            return False
        return True


def _rank(snapshot: Snapshot) -> tuple[int, int, float]:
    """A snapshot is better if it lacks fewer events, and then if it is newer."""
    return -get_first_version(snapshot), snapshot.version, snapshot.created.timestamp()
