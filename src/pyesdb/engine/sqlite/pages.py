"""Reads every page of a store's file once, through the checksum VFS.

It reads below SQLite's cache, so it also covers free pages and pages that no query would read.
Invariant: no plain `open()` of a file in use, because its close would drop SQLite's locks on the
file in this process.
"""

import time
from collections.abc import Callable
from pathlib import Path

import apsw

from pyesdb.engine.sqlite import cipher
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.sqlite.files import CHECKSUM_BYTES, VFS, load_vfs
from pyesdb.engine.sqlite.forking import in_sqlite, open_raw_file
from pyesdb.model.errors import Corrupt

UNREADABLE = "it cannot be read"
_MAGIC = b"SQLite format 3\0"
_STEP = 256
_TRIES = 3
_PAUSE_S = 0.01


def find_damaged(
    path: Path,
    on_pages: Callable[[int, int], None],
    limit: int,
    checkpoint: Callable[[], None] = lambda: None,
) -> list[tuple[int, str]]:
    """Return up to `limit` damaged pages as (page number from 1, problem).

    `on_pages` is called with (done, total) pages. A page that a checkpoint is writing may look
    damaged, and a page that a power cut tore during a checkpoint is intact in the WAL. So suspect
    pages are read again after `checkpoint` has run a checkpoint. Raises Unavailable, Corrupt. An
    encrypted file has no checksums: the cipher authenticates each page that a query reads.
    """
    if cipher.key_check_path(path).exists():
        return []
    load_vfs()
    with map_errors(path), open_raw_file(path, VFS) as file:
        size, total = read_sizes(file)
        suspects: list[int] = []
        for number in range(1, total + 1):
            if len(suspects) >= limit:
                break
            if find_page_problem(file, number, size):
                suspects.append(number)
            if number % _STEP == 0:
                on_pages(number, total)
        on_pages(total, total)
        return _recheck(file, suspects, checkpoint)


def _recheck(
    file: apsw.VFSFile, suspects: list[int], checkpoint: Callable[[], None]
) -> list[tuple[int, str]]:
    """Read the suspect pages again a few times, so that a running checkpoint can finish."""
    problems: list[tuple[int, str]] = []
    size, total = read_sizes(file)
    if suspects or file.xFileSize() < total * size:
        checkpoint()
    for _ in range(_TRIES):
        size, total = read_sizes(file)  # a scavenge may have shortened the file
        problems = [
            (n, problem)
            for n in suspects
            if n <= total and (problem := find_page_problem(file, n, size))
        ]
        missing = total - file.xFileSize() // size
        if missing > 0:
            problems = [(n, problem) for n, problem in problems if n <= total - missing]
            problems.append((total, f"the file ends {missing} pages earlier than its header says"))
        if not problems:
            return []
        time.sleep(_PAUSE_S)
    return problems


def read_all(path: Path) -> bytes:
    """Return the content of a small, unencrypted file. Raises Corrupt if a page is damaged."""
    load_vfs()
    with map_errors(path), open_raw_file(path, VFS) as file:
        size, total = read_sizes(file)
        offsets = range(0, min(size * total, file.xFileSize()), size)
        with in_sqlite():
            content = b"".join([file.xRead(size, offset) for offset in offsets])
    if len(content) != size * total or not has_checksums_enabled(content):
        raise Corrupt(f"{path} is cut off, or its header is damaged.")
    return content


def read_sizes(file: apsw.VFSFile) -> tuple[int, int]:
    """Read the page size and page count from the header. Guess them if the header is damaged."""
    try:
        with in_sqlite():
            header = file.xRead(4096, 0)
    except apsw.IOError:
        header = b""
    size = int.from_bytes(header[16:18])
    if size < 512 or size & (size - 1):
        return 4096, max(1, file.xFileSize() // 4096)
    return size, max(1, int.from_bytes(header[28:32]))


def find_page_problem(file: apsw.VFSFile, number: int, size: int) -> str:
    """Return the problem of a page (numbered from 1), or "". `file` must use the checksum VFS."""
    try:
        with in_sqlite():
            content = file.xRead(size, (number - 1) * size)
    except apsw.IOError as error:
        if getattr(error, "extendedresult", 0) == apsw.SQLITE_IOERR_DATA:
            return "it does not match its checksum"
        return f"{UNREADABLE} ({error})"
    if len(content) != size:
        return "it is cut off"
    if number == 1 and not has_checksums_enabled(content):
        return "its header is damaged"
    return ""


def has_checksums_enabled(first_page: bytes) -> bool:
    """Whether the header is valid and reserves checksum bytes. If not, the VFS checks no page."""
    return first_page.startswith(_MAGIC) and first_page[20] == CHECKSUM_BYTES
