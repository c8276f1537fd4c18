"""Chooses among the snapshots that other code of an application has stored for a stream."""

from pyesdb.deciders.snapshots import SnapshotCodec, get_first_version
from pyesdb.model.errors import RequestError
from pyesdb.model.results import Snapshot

_ADOPT = (
    "Their snapshot was stored by other code, without a version. If its state is still right, "
    "pass version=1 to the Decider, which then adopts the snapshot."
)
_GO_BACK = (
    "Their snapshot was stored with another version, initial state, state class or event class. "
    "To use it, go back to that declaration."
)
_COPY = "If its state is still right, copy the snapshot to the source {!r} with record_snapshot."
_RENAMED = "The source {!r} has their snapshot. If evolve was renamed or moved, undo that."
_KEEP_READABLE = (
    "Their snapshot was stored without a version, and does not decode as this decider's state. "
    "Make the state's class accept the snapshot's fields."
)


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
        """Return the newest snapshot that the decider's version vouches for, if it decodes."""
        snapshot = next(filter(self._codec.may_adopt, self._snapshots), None)
        return snapshot if snapshot is not None and self._can_decode(snapshot) else None

    def advise(self) -> str:
        """Say how a decider that can use none of the snapshots could use one. "" if none exists."""
        codec = self._codec
        if codec.version in (None, 1) and any(map(codec.is_unversioned, self._snapshots)):
            return _ADOPT if codec.version is None else _KEEP_READABLE
        if any(map(codec.has_same_version, self._snapshots)):
            return f"{_GO_BACK} {_COPY.format(codec.source)}"
        if self._snapshots:
            return _GO_BACK
        for snapshot in self._covering:
            if "made_by" in snapshot.metadata and self._can_decode(snapshot):
                return f"{_RENAMED.format(snapshot.source)} {_COPY.format(codec.source)}"
        return ""

    def _can_decode(self, snapshot: Snapshot) -> bool:
        try:
            self._codec.decode(snapshot.data)
        except RequestError:
            return False
        return True


def _rank(snapshot: Snapshot) -> tuple[int, int, float]:
    """A snapshot is better if it lacks fewer events, and then if it is newer."""
    return -get_first_version(snapshot), snapshot.version, snapshot.created.timestamp()
