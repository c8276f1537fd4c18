"""Starts the repair of a damaged store file, and records the damage in a note beside it.

Only a process that reads a damaged page notices the damage. The note contains the file's inode, so
it does not apply to a replacement of the file. The note only informs operators: no call depends on
it.
"""

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from pyesdb.engine.sqlite.errors import PageVerdict
from pyesdb.engine.sqlite.late_imports import importing
from pyesdb.platform.files import remove_file, replace_file

NAME = "damage.json"


class _DamageRecord(msgspec.Struct):
    reason: str
    inode: int


def try_repair(path: Path, *, read_only: bool = False) -> PageVerdict:
    """Call `checking.repair.try_repair`. The import is lazy, because few processes need it."""
    with importing():
        from pyesdb.engine.store.checking import repair  # noqa: PLC0415

    return repair.try_repair(path, read_only=read_only)


def record(path: Path, reason: str) -> None:
    """Write the damage note for a store's file."""
    with suppress(OSError):  # on a full or read-only disk only this process reports the damage
        note_path = path.parent / NAME
        temp_path = note_path.with_suffix(f".{os.getpid()}")
        temp_path.write_bytes(msgspec.json.encode(_DamageRecord(reason, path.stat().st_ino)))
        replace_file(temp_path, note_path)


def read_reason(path: Path) -> str:
    """Return the reason in a file's damage note, or "" if there is no note."""
    try:
        note = msgspec.json.decode((path.parent / NAME).read_bytes(), type=_DamageRecord)
        return note.reason if note.inode == path.stat().st_ino else ""
    except OSError, msgspec.MsgspecError, UnicodeDecodeError:
        return ""


def clear(path: Path) -> None:
    """Delete the damage note after the store's file has passed verification."""
    with suppress(OSError):
        remove_file(path.parent / NAME, missing_ok=True)
