"""Distinguishes pages that another SQLite program wrote from damage, and repairs their checksums.

Such a program does not support page checksums. It writes pages into the file at a commit, at a
checkpoint or when it closes last, and each page keeps the checksum of its previous content, or has
no checksum. `store.checking.repair` proves that the content is valid. This module changes only the
last eight bytes of a page, which SQLite does not use. So a write that is torn, repeated or
concurrent with a checkpoint leaves at worst a wrong checksum, as before.

Invariant: no plain `open()` of a file in use, because its close would drop SQLite's locks on the
file in this process.
"""

import struct
from collections.abc import Collection, Mapping
from contextlib import closing
from functools import lru_cache
from hashlib import blake2b
from math import sumprod
from pathlib import Path
from typing import NamedTuple, cast

import apsw

from pyesdb.engine.sqlite import cipher, formats, pages
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.sqlite.files import CHECKSUM_BYTES, VFS, FileConnection, load_vfs
from pyesdb.engine.sqlite.forking import in_sqlite, open_raw_file
from pyesdb.engine.sqlite.statements import statement, texts
from pyesdb.model.patterns import compile_lazily

_MODULUS = 1 << 32
_LEAF_OF_TABLE = 13
_SMALLEST_PAGE = 512
_CHECKSUM = struct.Struct("<II")
_LAST_WRITER_FIELDS = struct.Struct(">24xI64xII")
_CREATED_NAME = compile_lazily(r"CREATE (?:UNIQUE )?(?:TABLE|INDEX) (?:IF NOT EXISTS )?(\w+)")
_WORDS = (4096 - CHECKSUM_BYTES) // 4


class Mismatch(NamedTuple):
    """A page whose checksum does not match its content."""

    digest: bytes
    """The digest of the content, which shows whether the page has changed since."""
    sums: tuple[int, int]
    """The correct checksum."""
    stored: tuple[int, int]

    def is_single_byte_error(self) -> bool:
        """Whether a single changed byte explains the checksum. Then the page is damaged."""
        first, second = (
            correct - stored for correct, stored in zip(self.sums, self.stored, strict=True)
        )
        return not first or not second or _is_one_byte_change(first, second)


def find_mismatches(path: Path) -> dict[int, Mismatch]:
    """Find all pages (numbered from 1) with a wrong checksum. An encrypted file has none."""
    if cipher.key_check_path(path).exists():
        return {}
    load_vfs()
    with (
        map_errors(path),
        open_raw_file(path, VFS) as checksum_file,
        open_raw_file(path) as plain_file,
    ):
        size, total = pages.read_sizes(checksum_file)
        with in_sqlite():
            total = min(total, plain_file.xFileSize() // size)
        return {
            number: _to_mismatch(_read_page(plain_file, size, number))
            for number in range(1, total + 1)
            if pages.find_page_problem(checksum_file, number, size)
        }


def has_checksums(path: Path) -> bool:
    """Whether the header reserves the end of each page for a checksum; no program changes that."""
    with map_errors(path), open_raw_file(path) as file:
        return pages.has_checksums_enabled(_read_page(file, _SMALLEST_PAGE, 1))


def write_checksums(path: Path, mismatches: Mapping[int, Mismatch]) -> None:
    """Durably write the checksums of the pages that are unchanged since `find_mismatches`."""
    with map_errors(path), open_raw_file(path, access=apsw.SQLITE_OPEN_READWRITE) as file:
        size, _ = pages.read_sizes(file)
        for number, page in mismatches.items():
            with in_sqlite():
                if _digest(_read_page(file, size, number)) == page.digest:
                    file.xWrite(_CHECKSUM.pack(*page.sums), number * size - CHECKSUM_BYTES)
        with in_sqlite():
            file.xSync(apsw.SQLITE_SYNC_FULL)


def read_rowid_ranges(path: Path, numbers: list[int]) -> list[tuple[int, int]]:
    """Return the first and last rowid of each of these pages that is a table's leaf."""
    ranges: list[tuple[int, int]] = []
    with map_errors(path), open_raw_file(path) as file:
        size, _ = pages.read_sizes(file)
        for number in numbers:
            page = _read_page(file, size, number)
            count = int.from_bytes(page[3:5])
            if page[0] == _LEAF_OF_TABLE and 0 < count <= size // 4:
                ranges.append((_parse_rowid(page, 0), _parse_rowid(page, count - 1)))
    return ranges


def _read_page(file: apsw.VFSFile, size: int, number: int) -> bytes:
    with in_sqlite():
        return file.xRead(size, (number - 1) * size)


def has_store_schema(connection: FileConnection) -> bool:
    """Whether the tables, indexes and views match a store's schema, and there are no triggers.

    Indexes, tables and statistics that a user has added do not affect the store.
    """
    with in_sqlite(), closing(apsw.Connection(":memory:")) as reference:
        reference.execute(statement("schema")).fetchall()
        formats.migrate(reference, formats.format_of(connection))
        expected = _read_schema(reference)
    actual = _read_schema(connection)
    return expected <= actual and not any(kind == "trigger" for kind, _, _ in actual)


def find_foreign_roots(connection: FileConnection) -> dict[str, int]:
    """Return the root page of each table and index that another program has added."""
    # Scan all statements, not just the schema, because some tables are created on first use.
    own_names = {name for text in texts().values() for name in _CREATED_NAME.findall(text)}
    rows = connection.execute(
        "SELECT name, iif(sql IS NULL, tbl_name, name), rootpage FROM sqlite_schema WHERE rootpage"
    ).fetchall()
    return {
        str(name): cast(int, root) for name, declared, root in rows if declared not in own_names
    }


def find_foreign_pages(connection: FileConnection) -> set[object]:
    """Return the page numbers of the tables and indexes that another program has added."""
    names = find_foreign_roots(connection)
    rows = connection.execute(statement("repair_pages")).fetchall() if names else []
    return {number for name, _, number in rows if name in names}


def has_only_new_pointers(path: Path, number: int, roots: Collection[int]) -> bool:
    """Whether a page would match its checksum with one or two pointers reset to `roots`.

    SQLite keeps root pages at the start of the file. So to add a table, it relocates a page of the
    store, and updates the pointer to that page.
    """
    with map_errors(path), open_raw_file(path) as file:
        size, total = pages.read_sizes(file)
        content = _read_page(file, size, number)
    mismatch, weights = _to_mismatch(content), _word_weights((size - CHECKSUM_BYTES) // 4)
    changes: set[tuple[int, ...]] = {(0, 0)}
    for start in range(size - CHECKSUM_BYTES - 3):
        pointer = content[start : start + 4]
        for root in roots:
            if root < int.from_bytes(pointer) <= total:
                places = zip(range(start, start + 4), pointer, root.to_bytes(4), strict=True)
                words = [(at // 4, (new - old) << 8 * (at % 4)) for at, new, old in places]
                changes.add(tuple(sum(w[at] * by for at, by in words) % _MODULUS for w in weights))
    first, second = (
        correct - stored for correct, stored in zip(mismatch.sums, mismatch.stored, strict=True)
    )
    return any(((first - a) % _MODULUS, (second - b) % _MODULUS) in changes for a, b in changes)


def has_header_of_other_sqlite(path: Path) -> bool:
    """Whether the header is valid and shows that another SQLite release wrote the file last."""
    with map_errors(path), open_raw_file(path) as file:
        changes, valid_for, release = _LAST_WRITER_FIELDS.unpack_from(
            _read_page(file, _SMALLEST_PAGE, 1)
        )
    is_valid = changes == valid_for and release // 1_000_000 == 3
    return is_valid and release != apsw.SQLITE_VERSION_NUMBER


def has_no_executable_schema(connection: FileConnection) -> bool:
    """Whether a file has no triggers and no virtual tables, which no store has.

    Their code would run in the process that opens the file, which may come from an untrusted
    source.
    """
    schema = _read_schema(connection)
    return not any(
        kind == "trigger" or sql.upper().startswith("CREATE VIRTUAL") for kind, _, sql in schema
    )


def _read_schema(connection: apsw.Connection) -> set[tuple[object, object, str]]:
    rows = connection.execute("SELECT type, name, coalesce(sql, '') FROM sqlite_schema").fetchall()
    return {(kind, name, _strip_comments(str(sql))) for kind, name, sql in rows}


def _strip_comments(sql: str) -> str:
    return " ".join(" ".join(line.partition("--")[0] for line in sql.splitlines()).split())


def _to_mismatch(content: bytes) -> Mismatch:
    return Mismatch(
        _digest(content), _compute_checksum(content), _CHECKSUM.unpack(content[-CHECKSUM_BYTES:])
    )


def _digest(content: bytes) -> bytes:
    return blake2b(content[:-CHECKSUM_BYTES], digest_size=16).digest()


def _parse_rowid(page: bytes, cell: int) -> int:
    """Parse a cell's rowid, which follows the size of its content. Both are SQLite varints."""
    offset = int.from_bytes(page[8 + 2 * cell : 10 + 2 * cell])
    while page[offset] & 0x80:
        offset += 1
    value = 0
    for byte in page[offset + 1 : offset + 10]:
        value = value << 7 | byte & 0x7F
        if not byte & 0x80:
            break
    return value


# -- the checksum: two sums, both linear in the words of a page (sqlite.org/cksumvfs.html)


@lru_cache(maxsize=1)
def _word_weights(count: int) -> tuple[list[int], list[int]]:
    """Return the weight of each word in each of the two sums."""
    first, second = [0] * count, [0] * count
    odd, even = (0, 1), (1, 1)
    for word in range(count - 2, -1, -2):
        first[word], second[word] = even
        first[word + 1], second[word + 1] = odd
        even, odd = _advance_sums(even), _advance_sums(odd)
    return first, second


def _advance_sums(sums: tuple[int, int]) -> tuple[int, int]:
    """Advance the checksum by two zero words."""
    first = sum(sums) % _MODULUS
    return first, (first + sums[1]) % _MODULUS


def _compute_checksum(content: bytes) -> tuple[int, int]:
    count = (len(content) - CHECKSUM_BYTES) // 4
    words = struct.unpack_from(f"<{count}I", content)
    first, second = _word_weights(count)
    return int(sumprod(words, first)) % _MODULUS, int(sumprod(words, second)) % _MODULUS


def _is_one_byte_change(first: int, second: int) -> bool:
    """Whether one changed byte can cause these differences of the two sums."""
    for first_weight, second_weight in zip(*_word_weights(_WORDS), strict=True):
        if (first * second_weight - second * first_weight) % _MODULUS:
            continue
        weight, difference = (first_weight, first) if first_weight % 2 else (second_weight, second)
        word = difference * pow(weight, -1, _MODULUS) % _MODULUS
        for size in (word, _MODULUS - word):
            if size.to_bytes(4).count(0) == 3:
                return True
    return False
