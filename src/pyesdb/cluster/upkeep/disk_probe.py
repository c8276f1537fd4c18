"""Detects a disk whose syncs hang, even while no store is written."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from pyesdb.platform.files import OVERWRITE, write_synced

EVERY_S = 2.0
SLOW_BEATS, STALLED_BEATS = 3, 8
_FILE = ".pyesdb.probe"


class DiskProbe:
    """Syncs a small file in each folder.

    Durations are counted in the node's heartbeats (`beats`), so a paused or starved process does
    not blame its disk.
    """

    def __init__(self, folders: Sequence[Path], beats: Callable[[], int]) -> None:
        self._folders = folders
        self._beats = beats
        self._began: int | None = None
        """The beat at which the sync in progress began."""
        self._longest = 0
        """The longest sync, in heartbeats. Reset by a round without slow syncs."""

    def probe(self) -> None:
        """Sync once in each folder. This blocks while a disk hangs."""
        if max(map(self._measure_sync, self._folders)) < SLOW_BEATS:
            self._longest = 0

    def _measure_sync(self, folder: Path) -> int:
        began = self._began = self._beats()
        with suppress(OSError):  # a full disk fails quickly, which is not a stall
            write_synced(folder / _FILE, b"%d\n" % began, OVERWRITE)
        duration = self._beats() - began
        self._longest = max(self._longest, duration)
        self._began = None
        return duration

    def _longest_sync_beats(self) -> int:
        began = self._began
        return max(self._longest, 0 if began is None else self._beats() - began)

    @property
    def is_slow(self) -> bool:
        """True once a sync has taken `SLOW_BEATS`, and until syncs are quick again."""
        return self._longest_sync_beats() >= SLOW_BEATS

    @property
    def is_stalled(self) -> bool:
        """True once a sync has taken `STALLED_BEATS`, and until syncs are quick again."""
        return self._longest_sync_beats() >= STALLED_BEATS
