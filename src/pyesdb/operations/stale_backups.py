"""Marks and compares stale backups, which may lack acknowledged events.

A stale backup may be the only remaining data of a lost cluster. So a round keeps it if it is ahead
of the store's newest backup. An empty file marks it, so that a restarted schedule recognizes it.

Invariant: a marked backup displaces only other marked backups.
"""

from pathlib import Path

from pyesdb.engine.node.backups.backup_files import STALE, backups_in, try_read_manifest
from pyesdb.engine.sqlite.backup_format import read_manifest


def compare_with_newest(staged: Path) -> int:
    """Compare a new file in a store's folder with the newest backup from the same database.

    The result is positive if the file is ahead, negative if it is behind, and otherwise 0.
    """
    new = read_manifest(staged)
    for path in reversed(backups_in(staged.parent.parent, new.store_id)):
        old = try_read_manifest(path)
        if old is not None and old.database == new.database:
            return new.incarnation - old.incarnation or new.seq - old.seq
    return 1


def mark(backup: Path) -> None:
    """Mark a backup as stale. Call this before the file gets its final name."""
    _to_mark_path(backup).touch()


def is_marked(backup: Path) -> bool:
    """True if a backup was stale when it was made."""
    return _to_mark_path(backup).exists()


def _to_mark_path(backup: Path) -> Path:
    return backup.with_name(backup.name + STALE)
