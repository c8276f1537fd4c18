"""Marks the backups of erased stores, and deletes each one when normal rotation would have.

An erased store gets no new backups that could displace the old ones. So each mark counts rounds.

Invariant: a backup is marked only if its manifest names this database and an incarnation that the
catalog records as purged. The backups of a missing store, or of one removed without a purge, stay.
A mark without a backup (`hide`) deletes nothing.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from pyesdb.engine.node.backups.backup_files import (
    SUFFIX,
    backups_in,
    choose_backup_name,
    delete_unused_files,
    list_files,
    list_ids,
    try_read_manifest,
)
from pyesdb.engine.sqlite import files
from pyesdb.platform.files import remove_file
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import backup_logger as logger

MARK = ".erased"


class _Mark(msgspec.Struct, frozen=True):
    rounds: int = 0
    """How many newer backups there would be if the store still existed."""
    counted_us: int = 0
    """When `rounds` was last changed."""


def is_erased(backup: Path) -> bool:
    """True if this backup is marked, or a later backup with the same store id ever was.

    An older backup may be from the database that the store was restored from. That backup has no
    mark, but it would bring the erased data back.
    """
    marks = _list_marks(backup.parent)
    return bool(marks) and _to_backup_path(marks[-1]).name >= backup.name


def mark(directory: Path, database: str, erased: Mapping[str, Collection[int]]) -> None:
    """Mark the backups of erased stores. `erased` maps ids to incarnations. Raises OSError."""
    for store_id in sorted(erased.keys() & list_ids(directory)):
        backups = backups_in(directory, store_id)
        erased_paths = [path for path in backups if _belongs_to(path, database, erased[store_id])]
        for newer_count, path in enumerate(reversed(erased_paths)):
            if not _to_mark_path(path).exists():
                _to_mark_path(path).write_bytes(msgspec.json.encode(_Mark(newer_count, now_us())))
                files.sync(path.parent)  # only the file's existence must be durable


def hide(directory: Path, store_id: str) -> None:
    """Make `is_erased` true for a store's present backups, but keep them. Raises OSError."""
    _to_mark_path(directory / store_id / choose_backup_name(directory, store_id)).touch()
    files.sync(directory / store_id)


def _belongs_to(path: Path, database: str, incarnations: Collection[int]) -> bool:
    manifest = try_read_manifest(path)
    return (
        manifest is not None
        and manifest.database == database
        and manifest.incarnation in incarnations
    )


def rotate(folder: Path, keep: int, *, in_use: bool, round_s: float = 0.0) -> None:
    """Count a round for the marked backups of a store id, and delete them after `keep` rounds.

    `in_use` is true if a store has this id. Rounds are at least `round_s` apart. Raises OSError.
    """
    marks = _list_marks(folder)
    if not marks:
        return
    backups = backups_in(folder.parent, folder.name)
    if in_use and backups and is_erased(backups[-1]):
        return  # the store may have been restored from these backups, and has no other backup yet
    for path in marks:
        if _to_backup_path(path).exists() and _count_round(path, round_s) >= keep:
            remove_file(_to_backup_path(path), missing_ok=True)
            files.sync(folder)  # before the mark is deleted
            logger.info("The backup %s of an erased store was deleted.", _to_backup_path(path))
    delete_unused_files(folder)
    remaining = backups_in(folder.parent, folder.name)
    for path in marks:
        hides_older = path == marks[-1] and bool(remaining) and is_erased(remaining[-1])
        if not hides_older and not _to_backup_path(path).exists():
            remove_file(path, missing_ok=True)
    if not remaining and not in_use:
        with suppress(OSError):  # the folder has other files
            folder.rmdir()


def _count_round(path: Path, round_s: float) -> int:
    """Increment and return a mark's round count. Do not increment if the last round is recent."""
    try:
        counter = msgspec.json.decode(path.read_bytes(), type=_Mark)
    except msgspec.MsgspecError, UnicodeDecodeError, FileNotFoundError:  # a write was interrupted
        counter = _Mark()
    if abs(now_us() - counter.counted_us) >= round_s * 1e6:  # the clock may have been set back
        counter = _Mark(counter.rounds + 1, now_us())
        path.write_bytes(msgspec.json.encode(counter))
    return counter.rounds


def _list_marks(folder: Path) -> list[Path]:
    return list_files(folder, folder.name, SUFFIX + MARK)


def _to_mark_path(backup: Path) -> Path:
    return backup.with_name(backup.name + MARK)


def _to_backup_path(path: Path) -> Path:
    return path.with_name(path.name.removesuffix(MARK))
