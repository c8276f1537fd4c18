"""Detects that the disk of a file:// URL is not mounted.

Its mount point looks like an emptied bucket. Shipping there would fill the wrong disk, and report
a backup that is lost together with the database.
"""

import os
from pathlib import Path

from pyesdb.engine.node.catalog.shipping import ShippingState
from pyesdb.model.backup_folders import BackupFolder
from pyesdb.model.continuous_backup import parse_bucket_url
from pyesdb.model.errors import Unavailable


class MountCheck:
    """Watches one folder. It may vanish only while this check sees its device stay the same."""

    def __init__(self, folder: BackupFolder) -> None:
        self._folder, address = folder, parse_bucket_url(folder.url)
        self._path = Path(address.prefix, folder.database) if address.scheme == "file" else None
        self._device: int | None = None

    def run(self, state: ShippingState, *, has_written: bool) -> None:
        """Raise Unavailable if a folder that this directory has written to is missing."""
        if (path := self._path) is None:
            return
        existing = next(filter(os.path.exists, (path, *path.parents)), None)
        device = existing.stat().st_dev if existing else -1
        if state.window is None:  # an earlier release has not recorded the folder
            is_expected = has_written and self._folder.has_url(state.url)
        else:
            is_expected = state.reached is not None and state.reached.key == self._folder.key
        is_missing = existing is None or (existing != path and existing.is_dir())
        if is_expected and is_missing and device != self._device:
            raise Unavailable(
                f"The backup's folder {path} is missing, so nothing was shipped. Mount its disk. "
                "If the backup was deleted, create that folder to begin a new one."
            )
        self._device = device
