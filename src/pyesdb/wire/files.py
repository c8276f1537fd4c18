"""Backups between a client and its server: the requests that transfer a file in parts.

Each side names only files on its own machine. The client creates the id of a transfer. A part that
was lost with a connection is requested or sent again.
"""

from hashlib import sha256
from typing import ClassVar

import msgspec

from pyesdb.model.administration import Request
from pyesdb.model.errors import Corrupt
from pyesdb.model.results import BackupInfo

PART_BYTES = 1 << 20


class Part(msgspec.Struct, frozen=True, array_like=True):
    """A range of a file. `data` is empty at the end of the file."""

    offset: int
    data: bytes
    sha256: bytes


def part(offset: int, data: bytes) -> Part:
    """A part with its digest."""
    return Part(offset, data, sha256(data).digest())


def check_part(found: Part) -> bytes:
    """The bytes of a part; raises Corrupt if they were damaged in transit."""
    if sha256(found.data).digest() != found.sha256:
        raise Corrupt(f"the file was damaged in transit, at byte {found.offset:,}. Try again")
    return found.data


class WriteBackup(Request[BackupInfo], frozen=True):
    """Write a backup into a file of the server, which the client then fetches."""

    CHANGES: ClassVar[bool] = False
    LONG: ClassVar[bool] = True

    transfer: bytes
    store_id: str
    name: str
    """The name of the file in error messages."""


class WriteTrashBackup(Request[BackupInfo], frozen=True):
    """Like `WriteBackup`, for a store in the trash. Nodes of a cluster send it to each other."""

    CHANGES: ClassVar[bool] = False
    LONG: ClassVar[bool] = True

    transfer: bytes
    store_id: str
    name: str
    incarnation: int


class FetchPart(Request[Part], frozen=True):
    """The next bytes of a backup."""

    CHANGES: ClassVar[bool] = False

    transfer: bytes
    offset: int


class SendPart(Request[int], frozen=True):
    """The next bytes of a backup that is to be restored; the answer is how many the server has."""

    CHANGES: ClassVar[bool] = False

    transfer: bytes
    part: Part
    total: int = 0
    """The size of the file, so that the server can refuse an oversized file at its first part."""


class RestoreSent(Request[str], frozen=True):
    """Restore the backup that was sent. The answer is the id of the new store."""

    LONG: ClassVar[bool] = True

    transfer: bytes
    as_: str | None
    name: str


class EndTransfer(Request[None], frozen=True):
    """Delete the server's file."""

    CHANGES: ClassVar[bool] = False

    transfer: bytes


TransferRequest = WriteBackup | WriteTrashBackup | FetchPart | SendPart | RestoreSent | EndTransfer
