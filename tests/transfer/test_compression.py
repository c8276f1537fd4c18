"""Compressed files, told by their content: read in bounded memory, or refused by name."""

import gzip
import io
import tracemalloc
from compression import zstd
from pathlib import Path

import pytest

import pyesdb
from pyesdb.transfer import (
    InvalidExport,
    TruncatedExport,
    export_events,
    export_format,
    import_events,
)
from tests.support.transfer.fixtures import counted, fill, kept, lines

Two = tuple[pyesdb.Store, pyesdb.Store]
PACKERS = {"gzip": gzip.compress, "zstd": zstd.compress}


@pytest.mark.parametrize("name", PACKERS)
def test_a_compressed_file_is_detected_by_its_content(two: Two, tmp_path: Path, name: str) -> None:
    a, b = two
    fill(a)
    export_events(a, tmp_path / "a.jsonl")
    content = (tmp_path / "a.jsonl").read_bytes()
    half = len(content) // 2
    pack = PACKERS[name]
    (tmp_path / "b.txt").write_bytes(pack(content[:half]) + pack(content[half:]))  # `cat a b`
    assert import_events(b, tmp_path / "b.txt").events == 10
    assert import_events(b, io.BytesIO(pack(content))).skipped == 10
    assert kept(b) == kept(a)


@pytest.mark.parametrize("name", PACKERS)
def test_damaged_and_truncated_compression_is_reported(two: Two, tmp_path: Path, name: str) -> None:
    file = lines(tmp_path / "x", *counted(1000))
    packed = bytearray(PACKERS[name](file.read_bytes()))
    file.write_bytes(packed[:-20])
    with pytest.raises(TruncatedExport, match="ends early"):
        import_events(two[1], file)
    packed[len(packed) // 2] ^= 0xFF
    file.write_bytes(packed)
    with pytest.raises(InvalidExport, match="line"):
        import_events(two[0], file)


@pytest.mark.parametrize("name", PACKERS)
@pytest.mark.parametrize("start", [b"", b'{"stream":"s","type":"T"}\n', b"[", b"stream,type\n"])
@pytest.mark.slow
def test_a_decompression_bomb_does_not_fill_the_memory(two: Two, name: str, start: bytes) -> None:
    """Forty megabytes out of a few kilobytes, without the end of a line."""
    bomb = io.BytesIO(PACKERS[name](start + b'{"x":"' + b"x" * (40 << 20)))
    tracemalloc.start()
    try:
        with pytest.raises(InvalidExport, match="longer than"):
            import_events(two[1], bomb)
        assert tracemalloc.get_traced_memory()[1] < 8 * export_format.LINE_BYTES_MAX
    finally:
        tracemalloc.stop()


OTHER = {
    "ZIP": b"PK\x03\x04....",
    "Parquet": b"PAR1....",
    "SQLite": b"SQLite format 3\0",
    "pg_dump": b"PGDMP\x01....",
    "bzip2": b"BZh91AY&SY....",
    "Feather": b"ARROW1\0\0....",
    "old Excel": b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1....",
    "dump of PostgreSQL": b"--\n-- PostgreSQL database dump\n--\n",
    "dump of MySQL": b"-- MySQL dump 10.13\n",
}


@pytest.mark.parametrize("name", OTHER)
def test_a_file_of_another_kind_is_named(two: Two, tmp_path: Path, name: str) -> None:
    (tmp_path / "x.csv").write_bytes(OTHER[name])
    with pytest.raises(InvalidExport, match=name):
        import_events(two[1], tmp_path / "x.csv")
