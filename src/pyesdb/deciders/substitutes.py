"""Chooses among the snapshots that other code of an application has stored for a stream."""

import logging
from typing import Generic, TypeVar

from pyesdb.deciders.snapshots import SnapshotCodec, get_first_version
from pyesdb.model.errors import IncompleteState, RequestError
from pyesdb.model.results import Snapshot

S = TypeVar("S")
logger = logging.getLogger("pyesdb")

_ADOPT = (
    "Their snapshot was stored by other code, without a version. If its state is still right, "
    "pass version=1 to the Decider, which then adopts the snapshot."
)
_KEEP_READABLE = (
    "Their snapshot was stored without a version, and does not decode as this decider's state. "
    "Make the state's class accept the snapshot's fields."
)


class Substitutes(Generic[S]):
    """The snapshots of other sources that leave no gap before a stream's first visible version."""

    def __init__(
        self, codec: SnapshotCodec[S], stream: str, snapshots: list[Snapshot], first_version: int
    ) -> None:
        self._codec = codec
        self._stream = stream
        self._first_version = first_version
        self._snapshots = [
            snapshot
            for snapshot in snapshots
            if snapshot.version + 1 >= first_version and codec.is_namesake(snapshot)
        ]
        self._snapshots.sort(key=_rank, reverse=True)

    def find_fitting(self) -> Snapshot | None:
        """Return a snapshot that holds the state that the decider would compute now."""
        return next(filter(self._codec.fits, self._snapshots), None)

    def adopt(self, *, is_required: bool) -> Snapshot | None:
        """Return the newest snapshot without a version, for a stream with hidden events.

        With `is_required`, raise IncompleteState if it cannot be used. A decider above version 1
        has declared such a snapshot outdated.
        """
        codec = self._codec
        snapshot = next(filter(codec.is_unversioned, self._snapshots), None)
        if snapshot is None or codec.version not in (None, 1):
            return None
        if codec.may_adopt(snapshot) and self._can_decode(snapshot):
            return snapshot
        if not is_required:
            return None
        advice = _ADOPT if codec.version is None else _KEEP_READABLE
        raise IncompleteState(
            f"The state of stream {self._stream!r} lacks the events before version "
            f"{self._first_version}, which are hidden. Nothing was stored. {advice} If the state "
            "does not need those events, pass complete=False.",
            stream=self._stream,
            first_version=self._first_version,
        )

    def _can_decode(self, snapshot: Snapshot) -> bool:
        try:
            self._codec.decode(snapshot.data)
        except RequestError:
            return False
        return True

    def warn_of_outdated(self) -> bool:
        """Log a warning if only outdated snapshots cover the hidden events. Return True if so."""
        if not self._snapshots:
            return False
        logger.warning(
            "A state is computed from its events from version %d on: those before are "
            "gone, and the snapshot %r at version %d was computed with another evolve, "
            "initial state or other event types than the current ones (Decider(version=...) "
            "keeps snapshots in use while code changes).",
            self._first_version,
            self._snapshots[0].source,
            self._snapshots[0].version,
        )
        return True


def _rank(snapshot: Snapshot) -> tuple[int, int, float]:
    """A snapshot is better if it lacks fewer events, and then if it is newer."""
    return -get_first_version(snapshot), snapshot.version, snapshot.created.timestamp()
