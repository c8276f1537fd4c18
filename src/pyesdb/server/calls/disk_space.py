"""Reserves disk space for backup downloads and uploads, so that they never fill the disk.

A backup claims its space before it begins, because concurrent backups would each see the same free
space. Appends can still consume the claimed space, so each write also checks that the reserve (the
space that must stay free) is intact.
"""

from __future__ import annotations

import threading
from pathlib import Path
from shutil import disk_usage

from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.model.errors import DiskFull, LimitExceeded

RESERVE_BYTES, RESERVE_DIVISOR = 1 << 30, 20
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
        self.needed_bytes = 0
        self.written_bytes = 0
        """The bytes that are already written."""


class TransferSpace:
    """Divides the free disk space among concurrent transfers."""

    def __init__(self, folder: Path, max_transfer_bytes: int | None, keep_free: int | None) -> None:
        self._folder = folder
        self.max_transfer_bytes = max_transfer_bytes
        """The maximum total size of one token's concurrent transfers (`max_transfer_bytes`)."""
        self.keep_free = keep_free
        """Bytes that stay free on the disk (`keep_free_bytes`)."""
        self._mutex = threading.Lock()
        self._claims: set[SpaceClaim] = set()

    def _measure_available(self) -> int:
        """Return the number of bytes that may still be written."""
        with map_errors(self._folder):
            disk = disk_usage(self._folder)
        reserve = (
            min(RESERVE_BYTES, disk.total // RESERVE_DIVISOR)
            if self.keep_free is None
            else self.keep_free
        )
        return disk.free - reserve

    def claim(self, claim: SpaceClaim, size: int, needed: int) -> None:
        """Reserve `needed` bytes for a backup of `size` bytes. Raises LimitExceeded or DiskFull."""
        with self._mutex:
            others = self._claims - {claim}
            owner_claims = [other for other in others if other.owner == claim.owner]
            if claim.is_limited and self.max_transfer_bytes is not None:
                total_size = size + sum(other.size for other in owner_claims)
                if total_size > self.max_transfer_bytes:
                    raise _limit_error(claim, self.max_transfer_bytes, total_size)
            available = self._measure_available() + claim.written_bytes
            available -= sum(max(0, other.needed_bytes - other.written_bytes) for other in others)
            if claim.is_limited and self.max_transfer_bytes is None:
                owner_bytes = sum(other.needed_bytes for other in owner_claims)
                available = min(available, (available + owner_bytes) // 2 - owner_bytes)
            if needed > available:
                raise _disk_full_error(f"a backup of {size:,} bytes")
            claim.size, claim.needed_bytes = size, needed
            self._claims.add(claim)

    def check(self, size: int = 0) -> None:
        """Raise DiskFull if writing `size` more bytes would use the reserve."""
        if size > self._measure_available():
            raise _disk_full_error("this backup any more")

    def release(self, claim: SpaceClaim) -> None:
        """Release the space of a backup that was deleted or restored."""
        with self._mutex:
            self._claims.discard(claim)


def _limit_error(claim: SpaceClaim, limit: int, total_size: int) -> LimitExceeded:
    return LimitExceeded(
        f"The concurrent backup transfers of {claim.owner!r} would have {total_size:,} "
        f"bytes, but the limit is {limit:,}. Wait until the other transfers have ended,"
        " or ask an administrator to raise max_transfer_bytes.",
        limit=limit,
        value=total_size,
        setting="max_transfer_bytes",
    )


def _disk_full_error(backup: str) -> DiskFull:
    return DiskFull(
        f"The server has no disk space for {backup}. Nothing was stored. Wait until "
        "other backups have ended, or ask an administrator to free disk space."
    )
