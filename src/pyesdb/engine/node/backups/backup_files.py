"""The names of the files in a directory of backups, and the history that a backup belongs to.

DIRECTORY/<store id>/<store id>.<UTC time>.pyesdb           a backup
DIRECTORY/<store id>/<store id>.<UTC time>.pyesdb.erased    its mark (`erased_backups`)
DIRECTORY/<store id>/<store id>.<UTC time>.pyesdb.stale     another mark (`stale_backups`)
DIRECTORY/<store id>/<store id>.<UTC time>.pyesdb.later     the erasures that it lacks
DIRECTORY/catalog.<database id>.json                        see `catalog_record`
"""

import re
from contextlib import suppress
from datetime import UTC, datetime
from os import PathLike
from pathlib import Path

from pyesdb.engine.sqlite.backup_format import LATER, Manifest, read_manifest
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import InvalidStoreId, PyesdbError
from pyesdb.model.names import check_store_id
from pyesdb.platform.files import remove_file
from pyesdb.runtime.telemetry.clock import now_us

SUFFIX = ".pyesdb"
STALE = ".stale"
_TIME = "%Y%m%dT%H%M%S%fZ"
_STAMP = re.compile(r"[0-9]{8}T[0-9]{12}Z")
_SAME_TIME_US = 1000
"""If a backup's name is further in the future than this, the clock was set back."""


def backups_in(directory: str | PathLike[str], store_id: str) -> list[Path]:
    """Return the backup files of a store, the oldest first.

    Args:
        directory: The directory of the backups.
        store_id: The store's id.
    """
    return list_files(Path(directory, store_id), store_id, SUFFIX)


def list_files(folder: Path, store_id: str, suffix: str) -> list[Path]:
    """List a store's files whose names end with a timestamp and `suffix`, the oldest first."""
    if not folder.is_dir():
        return []
    return sorted(path for path in folder.iterdir() if _is_dated(path.name, store_id, suffix))


def _is_dated(name: str, store_id: str, suffix: str) -> bool:
    if not name.startswith(f"{store_id}.") or not name.endswith(suffix):
        return False
    return _STAMP.fullmatch(name[len(store_id) + 1 : -len(suffix)]) is not None


def list_ids(directory: str | PathLike[str]) -> list[str]:
    """List the store ids that have a folder in a backup directory. `lost+found` is skipped."""
    ids: list[str] = []
    for path in Path(directory).iterdir():
        with suppress(InvalidStoreId):
            if check_store_id(path.name) and path.is_dir():
                ids.append(path.name)
    return sorted(ids)


def choose_backup_name(directory: Path, store_id: str) -> str:
    """Return the file name for a backup that starts now. Raises OSError.

    If the clock has not advanced since the last backup, as on Windows, the new name's timestamp is
    one microsecond after that backup's timestamp.
    """
    start_us = now_us()
    future = _format_name(store_id, start_us + _SAME_TIME_US)
    names = [path.name for path in backups_in(directory, store_id) if path.name < future]
    while names and _format_name(store_id, start_us) <= names[-1]:
        start_us += 1
    return _format_name(store_id, start_us)


def _format_name(store_id: str, time_us: int) -> str:
    return f"{store_id}.{to_datetime(time_us).strftime(_TIME)}{SUFFIX}"


def parse_start_time(path: Path) -> float:
    """Parse a backup's start time from its file name, in seconds since the epoch."""
    stamp = path.name.removesuffix(SUFFIX).rpartition(".")[2]
    return datetime.strptime(stamp, _TIME).replace(tzinfo=UTC).timestamp()


def delete_unused_files(folder: Path) -> None:
    """Delete the stale marks and the later erasures of the backups that are gone."""
    for suffix in STALE, LATER:
        for path in list_files(folder, folder.name, SUFFIX + suffix):
            if not path.with_suffix("").exists():
                remove_file(path, missing_ok=True)


def try_read_manifest(path: Path) -> Manifest | None:
    """Return a backup's manifest, or None if it is unreadable."""
    try:
        return read_manifest(path)
    except PyesdbError:
        return None
