"""Detects that the disk of a file:// URL is not mounted.

An unmounted mount point looks like an emptied bucket. Shipping to it would fill the wrong disk, and
would report a backup that is lost together with the database.
"""

import os
from contextlib import suppress
from pathlib import Path

from pyesdb.engine.node.catalog.shipping import ShippingState
from pyesdb.model.backup_folders import BackupFolder
from pyesdb.model.continuous_backup import parse_bucket_url
from pyesdb.model.errors import Unavailable


def _locate(folder: Path) -> tuple[bool, int]:
    """Return whether a folder is missing, and the device of its nearest existing ancestor."""
    for path in (folder, *folder.parents):
        with suppress(OSError):
            device = os.stat(path).st_dev
            return path != folder and path.is_dir(), device  # a regular file fails the write later
    return True, -1


def _missing_disk_error(folder: Path) -> Unavailable:
    return Unavailable(
        f"The backup's folder {folder} is missing, and was not created again. Mount its disk. "
        "If the backup was deleted, create that folder to begin a new one."
    )


class MountCheck:
    """Checks the folder before each round. It may be recreated only on the same device."""

    def __init__(self, folder: BackupFolder) -> None:
        self._folder, address = folder, parse_bucket_url(folder.url)
        self._path = Path(address.prefix, folder.database) if address.scheme == "file" else None
        self._device: int | None = None

    def run(self, state: ShippingState, *, has_written: bool) -> None:
        """Raise Unavailable if a folder that this directory has written to is missing."""
        if (path := self._path) is None:
            return
        is_missing, device = _locate(path)
        if state.window is None:  # an earlier release has not recorded the folder
            is_expected = has_written and self._folder.has_url(state.url)
        else:
            is_expected = state.reached is not None and state.reached.key == self._folder.key
        if is_expected and is_missing and device != self._device:
            raise _missing_disk_error(path)
        self._device = device


class DiskWatch:
    """Checks the folder at each request, because a disk may be unmounted during a round."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._device: int | None = None
        """The device on which the folder was last seen."""

    def check(self) -> None:
        """Raise Unavailable if the folder has vanished together with its device."""
        is_missing, device = _locate(self._folder)
        if not is_missing:
            self._device = device
        elif self._device not in (None, device):
            raise _missing_disk_error(self._folder)
