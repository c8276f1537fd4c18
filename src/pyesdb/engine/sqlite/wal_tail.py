"""Checks a write-ahead log for lost commits, and syncs its frames before new ones are appended.

After a crash SQLite reads a WAL up to the first frame with a wrong checksum, and treats the rest as
a write that the crash interrupted. In a WAL that is synced at every COMMIT, only the last write can
be interrupted. So if a complete COMMIT follows a bad frame, and another frame follows that, the bad
frame was valid once and was damaged later. SQLite would silently drop the acknowledged commits
after it. (Format of the WAL: sqlite.org/fileformat2.html#walformat.)

Limits: damage in the last COMMIT, or in the 24 bytes before the last page of the previous COMMIT,
looks like an interrupted write. So does a WAL that was not synced before a power cut (durability
"os"), if the store's durability is set to "fsync" before the next write.

Invariant: a WAL is never reported as damaged because another process writes to it.
"""

import os
import struct
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import apsw

from pyesdb.engine.sqlite.errors import format_remedy, map_errors
from pyesdb.engine.sqlite.forking import yield_to_fork
from pyesdb.model.errors import Corrupt
from pyesdb.platform.files import READ, READ_WRITE, flush, read_at, write_at

_HEADER, _FRAME = 32, 24
_LITTLE, _BIG = 0x377F0682, 0x377F0683
_MAX_GAP_FRAMES = 8
"""Search at most this many frames for a recognizable frame, starting at a damaged frame."""
_CHUNK = 1 << 20
_ZERO_FILL_BYTES = 256 << 10
_ZEROS = bytes(4096)
ZERO_PAGES = _ZERO_FILL_BYTES // len(_ZEROS)
"""How many pages fit in the zeros that one `write_zeros` call appends."""
PAGES_WRITTEN = apsw.SQLITE_DBSTATUS_CACHE_WRITE
"""The counter of `FileConnection.status` for the pages that a connection has written."""


class _Wal(NamedTuple):
    """An open WAL, with its byte order, its frame size and the values of its header."""

    descriptor: int
    order: str
    size: int
    salts: bytes
    checksum: bytes

    def frame(self, number: int) -> bytes:
        """Read a frame, numbered from 0. At the end of the file, it is incomplete or empty."""
        return read_at(self.descriptor, self.size, _HEADER + number * self.size)

    def is_current(self, frame: bytes) -> bool:
        """Whether a frame was written since the WAL last restarted."""
        return len(frame) == self.size and frame[8:16] == self.salts

    def follows(self, frame: bytes, before: bytes) -> bool:
        """Whether a frame is complete and follows the one whose checksum is `before`."""
        content = frame[:8] + frame[_FRAME:]
        return self.is_current(frame) and _checksum(content, self.order, before) == frame[16:24]


def check(connection: apsw.Connection, path: Path) -> None:
    """Raise Corrupt if acknowledged commits follow a damaged frame of the WAL.

    The store's COMMITs must be synced, and `connection` must be outside a transaction. After any
    error, the connection closes without a checkpoint, which would move the readable frames into the
    file and discard the rest.
    """
    wal = Path(f"{path}-wal")
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
    with map_errors(path):
        _check(path, wal, lambda: _count_frames(connection))
    connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 0)


def check_unused(path: Path) -> None:
    """Like `check`, for a WAL that no process uses. Reads the whole WAL.

    SQLite does not tell a read-only connection where the WAL ends.
    """
    wal = Path(f"{path}-wal")
    with map_errors(path):
        _check(path, wal, lambda: _count_recoverable_frames(wal))


def _check(path: Path, wal: Path, end_of_wal: Callable[[], int]) -> None:
    while True:
        before = _read_header(wal), end_of_wal()
        if not before[0]:  # an empty WAL may have been written and emptied meanwhile
            return
        if before[1] < 0 or not _is_damaged(wal, before[1]):
            return
        end = end_of_wal()
        if before == (_read_header(wal), end):  # the WAL was not written or restarted meanwhile
            raise Corrupt(
                f"{path}-wal is damaged in frame {end + 1}, and commits follow it"
                + format_remedy(path, "restore a backup of this store")
            )


def _read_header(wal: Path) -> bytes:
    """Read the WAL's header, which changes each time the WAL restarts."""
    try:
        with wal.open("rb") as file:
            return file.read(_HEADER)
    except FileNotFoundError:
        return b""


def rewrite_frames(connection: apsw.Connection, path: Path) -> None:
    """Rewrite and sync the frames that SQLite has read, which may never have reached the disk.

    After a failed fsync, Linux marks the pages as clean: they are readable but never written, and
    the next fsync succeeds. So the next process finds the failed COMMIT, and appends to it. After a
    power cut, the new commits would follow a hole. Writing the same bytes again marks the pages as
    dirty. A checkpoint would not help: it would put new pages in the file, which the frames before
    the hole would then hide. One case remains: a process that only reads the store, and closes it
    last, runs such a checkpoint. (Rebello et al., "Can Applications Recover from fsync Failures?",
    2020.) Call this only if the store's COMMITs are synced. Raises PyesdbError.
    """
    with map_errors(path):
        end = _count_frames(connection)
        if end <= 0:
            return
        connection.execute("BEGIN IMMEDIATE")  # no process can write to the WAL or restart it
        try:
            _copy_in_place(Path(f"{path}-wal"), end)
        finally:
            connection.execute("ROLLBACK")


def _copy_in_place(path: Path, frames: int) -> None:
    with _open_wal(path, READ_WRITE) as wal:
        if wal is not None:
            end, offset = _HEADER + frames * wal.size, 0
            while content := read_at(wal.descriptor, min(_CHUNK, end - offset), offset):
                offset += write_at(wal.descriptor, content, offset)
            flush(wal.descriptor)


def write_zeros(wal: str, size: int) -> int:
    """Write zeros past the end of a WAL of `size` bytes; returns its new size.

    A growing file needs two syncs: one for its content, and one for its size. After this call,
    COMMITs only overwrite zeros, until the zeros are used up. SQLite treats the zeros as the end of
    the WAL. Call this only within a write transaction, because otherwise another program may write
    at the same offset.
    """
    descriptor = os.open(wal, READ_WRITE)
    try:
        # Write page by page. Linux may cache a large write as one unit, and then counts the whole
        # unit as written at each later COMMIT into that unit.
        for offset in range(size, size + _ZERO_FILL_BYTES, len(_ZEROS)):
            write_at(descriptor, _ZEROS, offset)
        return size + _ZERO_FILL_BYTES
    finally:
        os.close(descriptor)


def _count_frames(connection: apsw.Connection) -> int:
    """Count the frames that SQLite accepts; -1 without a WAL, or without write access to it."""
    try:
        _, frames, _ = connection.execute("PRAGMA wal_checkpoint(NOOP)").fetchall()[0]
    except apsw.ReadOnlyError:
        return -1
    return frames if isinstance(frames, int) else -1


def _count_recoverable_frames(path: Path) -> int:
    """Count the frames that SQLite will accept when it recovers a WAL; -1 without a WAL."""
    with suppress(FileNotFoundError), _open_wal(path) as wal:
        if wal is None:
            return -1
        end = number = 0
        checksum = wal.checksum if _is_valid_header(read_at(wal.descriptor, _HEADER, 0)) else b""
        while checksum and wal.follows(frame := wal.frame(number), checksum):
            checksum, number = frame[16:24], number + 1
            if any(frame[4:8]):
                end = number
            yield_to_fork()
        return end
    return -1


def find_pages_in_wal(connection: apsw.Connection, path: Path) -> set[int]:
    """Return the pages that SQLite reads from the WAL instead of the file."""
    with map_errors(path):
        _, frames, copied = connection.execute("PRAGMA wal_checkpoint(NOOP)").fetchall()[0]
        if not isinstance(frames, int) or not isinstance(copied, int) or frames <= copied:
            return set()
        with _open_wal(Path(f"{path}-wal")) as wal:
            if wal is None:
                return set()
            offsets = (_HEADER + number * wal.size for number in range(copied, frames))
            return {int.from_bytes(read_at(wal.descriptor, 4, offset)) for offset in offsets}


def _is_damaged(path: Path, end: int) -> bool:
    with suppress(FileNotFoundError), _open_wal(path) as wal:
        if wal is not None and os.fstat(wal.descriptor).st_size > _HEADER + end * wal.size:
            return _has_later_commit(wal, end)
    return False


def _has_later_commit(wal: _Wal, end: int) -> bool:
    """Whether a bad frame is followed by a COMMIT, and that COMMIT by another write."""
    checksum, gap = wal.frame(end - 1)[16:24] if end else wal.checksum, end
    while wal.follows(frame := wal.frame(gap), checksum):
        if any(frame[4:8]):
            return False  # SQLite ignores this valid COMMIT, so the WAL is restarting
        checksum, gap = frame[16:24], gap + 1
    nearby = ((n, wal.frame(n)) for n in range(gap, gap + _MAX_GAP_FRAMES))
    number, frame = next(((n, data) for n, data in nearby if wal.is_current(data)), (gap, b""))
    while wal.is_current(frame):
        number += 1
        next_frame = wal.frame(number)
        if any(frame[4:8]) and wal.follows(next_frame, frame[16:24]):
            return True
        frame = next_frame
    return False


@contextmanager
def _open_wal(path: Path, flags: int = READ) -> Generator[_Wal | None]:
    """Open a WAL; None if its header is invalid. SQLite has no lock that the close could drop."""
    descriptor = os.open(path, flags)
    try:
        if (header := _correct_header(read_at(descriptor, _HEADER, 0))) is None:
            yield None
        else:
            order = "<" if int.from_bytes(header[:4]) == _LITTLE else ">"
            size = _FRAME + int.from_bytes(header[8:12])
            yield _Wal(descriptor, order, size, header[16:24], header[24:32])
    finally:
        os.close(descriptor)


def _correct_header(header: bytes) -> bytes | None:
    """Return the header if it matches its checksum after correcting at most one bit, else None.

    The sequence number (bytes 12-15) is not corrected, because a partially written header differs
    from the previous header in these bytes.
    """
    if len(header) < _HEADER or _is_valid_header(header):
        return header if len(header) == _HEADER else None
    for bit in (*range(96), *range(128, 256)):
        candidate = bytearray(header)
        candidate[bit // 8] ^= 1 << bit % 8
        if _is_valid_header(bytes(candidate)):
            return bytes(candidate)
    return None


def _is_valid_header(header: bytes) -> bool:
    magic = int.from_bytes(header[:4])
    if magic not in (_LITTLE, _BIG):
        return False
    return _checksum(header[:24], "<" if magic == _LITTLE else ">", bytes(8)) == header[24:32]


def _checksum(content: bytes, order: str, before: bytes) -> bytes:
    """Continue SQLite's checksum of a WAL from the value `before`; checksums are big-endian."""
    first, second = struct.unpack(">II", before)
    words = struct.unpack(f"{order}{len(content) // 4}I", content)
    for even_word, odd_word in zip(words[::2], words[1::2], strict=True):
        first = (first + even_word + second) & 0xFFFFFFFF
        second = (second + odd_word + first) & 0xFFFFFFFF
    return struct.pack(">II", first, second)
