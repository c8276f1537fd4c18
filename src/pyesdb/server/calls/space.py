"""Disk space for the backups that clients fetch and send, so that these never fill the disk.

A backup claims its space before it begins, because several on their way at once would each find the
disk nearly empty. While it is written, only the reserve counts: events of others may need the rest.
"""

from __future__ import annotations

import threading
from pathlib import Path
from shutil import disk_usage

from pyesdb.model.errors import DiskFull, LimitExceeded
from pyesdb.sqlite.errors import typed_errors

RESERVE_BYTES, RESERVE_PART = 1 << 30, 20
"""The disk space that stays free unless the settings say otherwise; on a smaller disk a 20th."""


class SpaceClaim:
    """The disk space that one backup may use."""

    def __init__(self, owner: str, *, is_limited: bool) -> None:
        self.owner = owner
        """The name of its token."""
        self.is_limited = is_limited
        """Whether the owner shares the space with others. An administrator need not."""
        self.size = 0
        """How many bytes the backup has."""
        self.needed = 0
        self.used = 0
        """How much of that is written."""


class Space:
    """The disk of a database, as far as backups on their way may use it."""

    def __init__(self, folder: Path, most_of_one: int | None, kept: int | None) -> None:
        self._folder = folder
        self.most_of_one = most_of_one
        """Bytes of backups that one token may have on their way (`max_transfer_bytes`)."""
        self.kept = kept
        """Bytes that stay free on the disk (`keep_free_bytes`)."""
        self._mutex = threading.Lock()
        self._claims: set[SpaceClaim] = set()

    def _room(self) -> int:
        """Bytes that may still be written."""
        with typed_errors(self._folder):
            disk = disk_usage(self._folder)
        kept = min(RESERVE_BYTES, disk.total // RESERVE_PART) if self.kept is None else self.kept
        return disk.free - kept

    def claim(self, claim: SpaceClaim, size: int, needed: int) -> None:
        """Let a backup of some size use disk space. Raises LimitExceeded, DiskFull."""
        with self._mutex:
            others = self._claims - {claim}
            own = [other for other in others if other.owner == claim.owner]
            if claim.is_limited and self.most_of_one is not None:
                wanted = size + sum(other.size for other in own)
                if wanted > self.most_of_one:
                    raise _too_much(claim, self.most_of_one, wanted)
            room = self._room() + claim.used
            room -= sum(max(0, other.needed - other.used) for other in others)
            if claim.is_limited and self.most_of_one is None:
                owned = sum(other.needed for other in own)
                room = min(room, (room + owned) // 2 - owned)
            if needed > room:
                raise _full(f"a backup of {size:,} bytes")
            claim.size, claim.needed = size, needed
            self._claims.add(claim)

    def check(self, size: int = 0) -> None:
        """Raise DiskFull if the next bytes of a backup would use the reserve."""
        if size > self._room():
            raise _full("this backup any more")

    def release(self, claim: SpaceClaim) -> None:
        """The backup is deleted, or is a store now."""
        with self._mutex:
            self._claims.discard(claim)


def _too_much(claim: SpaceClaim, most: int, wanted: int) -> LimitExceeded:
    return LimitExceeded(
        f"the backups that clients of {claim.owner!r} fetch and send at once would have "
        f"{wanted:,} bytes, and {most:,} are allowed: wait until the others have ended, or ask an "
        "administrator to raise max_transfer_bytes",
        limit=most,
        value=wanted,
        setting="max_transfer_bytes",
    )


def _full(what: str) -> DiskFull:
    return DiskFull(
        f"the server has no disk space for {what}: nothing was stored; wait until other backups "
        "have ended, or ask an administrator to free disk space"
    )
