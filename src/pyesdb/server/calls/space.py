"""Reserves disk space for backup downloads and uploads, so that they never fill the disk.

A backup claims its space before it begins, because concurrent backups would each see the same free
space. Other clients' events may still use that space, so each write checks that the reserve (the
space that must stay free) is intact.
"""

from __future__ import annotations

import threading
from pathlib import Path
from shutil import disk_usage

from pyesdb.model.errors import DiskFull, LimitExceeded
from pyesdb.sqlite.errors import typed_errors

RESERVE_BYTES, RESERVE_PART = 1 << 30, 20
"""The default amount of disk space that stays free: 1 GiB or 5 % of the disk, whichever is less."""


class SpaceClaim:
    """The disk space that one backup may use."""

    def __init__(self, owner: str, *, is_limited: bool) -> None:
        self.owner = owner
        """The name of the token that owns the backup."""
        self.is_limited = is_limited
        """True if the per-token limit applies. Administrators are exempt."""
        self.size = 0
        """The size of the backup in bytes."""
        self.needed = 0
        self.used = 0
        """The bytes that are already written."""


class Space:
    """The disk space that is available to transfers."""

    def __init__(self, folder: Path, most_of_one: int | None, kept: int | None) -> None:
        self._folder = folder
        self.most_of_one = most_of_one
        """The maximum total size of one token's concurrent transfers (`max_transfer_bytes`)."""
        self.kept = kept
        """Bytes that stay free on the disk (`keep_free_bytes`)."""
        self._mutex = threading.Lock()
        self._claims: set[SpaceClaim] = set()

    def _room(self) -> int:
        """Return the number of bytes that may still be written."""
        with typed_errors(self._folder):
            disk = disk_usage(self._folder)
        kept = min(RESERVE_BYTES, disk.total // RESERVE_PART) if self.kept is None else self.kept
        return disk.free - kept

    def claim(self, claim: SpaceClaim, size: int, needed: int) -> None:
        """Reserve `needed` bytes for a backup of `size` bytes. Raises LimitExceeded or DiskFull."""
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
        """Release the space of a backup that was deleted or restored."""
        with self._mutex:
            self._claims.discard(claim)


def _too_much(claim: SpaceClaim, most: int, wanted: int) -> LimitExceeded:
    return LimitExceeded(
        f"The concurrent backup transfers of {claim.owner!r} would have {wanted:,} "
        f"bytes, but the limit is {most:,}. Wait until the other transfers have ended,"
        " or ask an administrator to raise max_transfer_bytes.",
        limit=most,
        value=wanted,
        setting="max_transfer_bytes",
    )


def _full(what: str) -> DiskFull:
    return DiskFull(
        f"The server has no disk space for {what}. Nothing was stored. Wait until "
        "other backups have ended, or ask an administrator to free disk space."
    )
