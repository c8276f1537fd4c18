"""The format of a backup: one file that proves its own integrity.

    the store's SQLite file    any SQLite tool can open the backup read-only: its header gives the
                               size of the database, and SQLite ignores what follows
    manifest                   JSON: the store's identity, last position and settings
    trailer                    52 bytes: magic, version, length of the manifest, SHA-256 of them

The manifest holds the SHA-256 of everything before it, and the trailer holds the manifest's
SHA-256, so every byte is covered. Invariant: a file without its trailer is never accepted as a
backup.
"""

import os
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from struct import Struct as Layout
from typing import Any, BinaryIO

import msgspec

from pyesdb.engine.sqlite.backup import Steps
from pyesdb.engine.sqlite.cipher import KeyCheck
from pyesdb.engine.sqlite.connection import is_open
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.model.errors import Corrupt, NewerFormat, RequestError
from pyesdb.platform.files import CREATE_NEW, flush

VERSION = 2
"""The version that new backups get. Backups of version 1 have the same layout, and are read too."""
MAGIC = b"\x00PyESDB\n"
LATER = ".later"
_TRAILER = Layout(">8sIQ32s")
_NUMBERS = Layout(">IQ")
_CHUNK = 1 << 20
MANIFEST_FORMAT = 1
"""The `format` of a manifest. It does not follow the format of the file, because a client
refuses to transfer a backup with a higher value. A newer file is refused when it is opened.
"""
_SQLITE = b"SQLite format 3\x00"
_MANIFEST_MAX = 64 << 20


class Manifest(msgspec.Struct, frozen=True):
    """The description of a backup. `created` is the wall-clock time of the backup."""

    format: int
    store_id: str
    incarnation: int
    database: str
    position: int
    """The last event's position."""
    seq: int
    chain: str
    bytes: int
    """Number of bytes before the manifest; `sha256` is their hash."""
    sha256: str
    created: str
    pyesdb: str
    encrypted: bool
    frozen: bool
    settings: dict[str, Any]
    server: dict[str, Any]
    template: str | None = None
    template_settings: dict[str, Any] = {}
    key: KeyCheck | None = None
    """For an encrypted store, the check value that identifies the correct key."""
    lives: tuple[int, ...] = ()
    """Earlier incarnations of this history, if the store was restored before."""
    replicas: dict[str, int] = {}
    """The values of the setting `replicas`, keyed by the field above that each belongs to. They are
    stored separately, because a restore refuses a setting that it does not know."""
    raft_group: dict[str, str] = {}
    """Like `replicas`. Each cluster-only setting has such a field."""
    source: str = ""
    """For a backup that was rebuilt from a bucket to a given time: its database and that time."""
    folder: str = ""
    """For a backup that was rebuilt from a bucket: the name of the database's folder."""
    cleaned: int | msgspec.UnsetType = msgspec.UNSET
    """Only between nodes, for a file that was not compacted: its `local_cleaned_count`."""
    erased_at: int = 0
    """The time (us) of the store's newest record of an erasure; 0 before release 0.8.0."""
    later_erasures: bytearray | msgspec.UnsetType = msgspec.UNSET
    """Only during a restore: the content of the backup's file `*.later`."""


class FileDigest:
    """Size and SHA-256 of a file that is still being written."""

    def __init__(self, path: Path) -> None:
        self.bytes = 0
        self._hasher = sha256()
        with map_errors(path), path.open("rb") as file:
            while chunk := file.read(_CHUNK):
                self.add(chunk)

    def add(self, chunk: bytes) -> None:
        """Add the next bytes."""
        self._hasher.update(chunk)
        self.bytes += len(chunk)

    @property
    def sha256(self) -> str:
        """The hash of all bytes so far, in hexadecimal."""
        return self._hasher.hexdigest()


def is_encrypted(path: Path) -> bool:
    """Whether a store's file cannot be read without its key."""
    with map_errors(path), path.open("rb") as file:
        return file.read(len(_SQLITE)) != _SQLITE


def append_manifest(
    path: Path, manifest: Manifest, digest: FileDigest, *, sync: bool = True
) -> None:
    """Append manifest and trailer to a store's file, which makes it a backup.

    `digest` covers the store's file before the call, and the whole backup afterwards.
    """
    tail = encode_tail(manifest)
    digest.add(tail)
    with map_errors(path), path.open("ab") as file:
        file.write(tail)
        if sync:
            file.flush()
            flush(file.fileno())


def encode_tail(manifest: Manifest) -> bytes:
    """Return the manifest and the trailer of a backup."""
    encoded = msgspec.json.format(msgspec.json.encode(manifest)) + b"\n"
    return encoded + _TRAILER.pack(MAGIC, VERSION, len(encoded), _trailer_hash(VERSION, encoded))


def read_for_restore(path: Path) -> Manifest:
    """Like `read_manifest`, and include the erasures that lie beside the backup."""
    manifest = read_manifest(path)
    if not (later := path.with_name(path.name + LATER)).exists():
        return manifest
    with map_errors(later):
        return msgspec.structs.replace(manifest, later_erasures=bytearray(later.read_bytes()))


def _trailer_hash(version: int, manifest: bytes) -> bytes:
    return sha256(_NUMBERS.pack(version, len(manifest)) + manifest).digest()


def read_manifest(path: Path) -> Manifest:
    """Read and verify a backup's manifest. Raises RequestError, Corrupt, NewerFormat."""
    if path.is_dir():
        raise RequestError(f"{path} is a directory. Specify the backup file.")
    if not path.exists():
        raise RequestError(f"There is no file {path}: check the path of the backup.")
    if is_open(path):  # reading the file would drop SQLite's locks
        raise RequestError(
            f"{path} is not a backup, but the file of an open store: back the store up, or copy it."
        )
    with map_errors(path), path.open("rb") as file:
        return _parse_manifest(file, path)


def _parse_manifest(file: BinaryIO, path: Path) -> Manifest:
    size = file.seek(0, os.SEEK_END)
    file.seek(max(0, size - _TRAILER.size))
    tail = file.read()
    if len(tail) < _TRAILER.size or not tail.startswith(MAGIC):
        raise _no_trailer_error(file, path)
    _, version, length, stored_hash = _TRAILER.unpack(tail)
    start = size - _TRAILER.size - length
    if start < 0 or length > _MANIFEST_MAX:
        raise _damage_error(path, "the length of its manifest")
    file.seek(start)
    encoded = file.read(length)
    if _trailer_hash(version, encoded) != stored_hash:
        raise _damage_error(path, "its manifest")
    if version > VERSION:
        raise NewerFormat(
            f"{path} is a backup of version {version}, but this pyesdb supports version "
            f"{VERSION}: upgrade pyesdb."
        )
    try:
        manifest = msgspec.json.decode(encoded, type=Manifest)
    except msgspec.MsgspecError as error:
        raise _damage_error(path, f"its manifest ({error})") from None
    if manifest.format > MANIFEST_FORMAT:
        raise NewerFormat(
            f"{path} has format {manifest.format}, but this pyesdb supports format "
            f"{MANIFEST_FORMAT}: upgrade pyesdb."
        )
    if manifest.bytes != start:
        raise _damage_error(
            path, f"its length: {start:,} bytes before the manifest, which states another length"
        )
    return manifest


def _no_trailer_error(file: BinaryIO, path: Path) -> Corrupt | RequestError:
    file.seek(0)
    if file.read(len(_SQLITE)) == _SQLITE:
        return Corrupt(
            f"{path} has no manifest at its end: the backup is incomplete or damaged, or the "
            "file is a database and not a backup: use another backup."
        )
    return RequestError(f"{path} is not a backup of a pyesdb store, or its end is missing.")


def _damage_error(path: Path, part: str) -> Corrupt:
    return Corrupt(f"{path} is damaged in {part}: use another backup.")


def verify_and_hash(path: Path, manifest: Manifest, on_step: Callable[[int, int], None]) -> str:
    """Check a backup against its manifest, and return the whole file's hash. Raises Corrupt."""
    hasher, done = sha256(), 0
    with map_errors(path), path.open("rb") as file:
        while chunk := file.read(min(_CHUNK, manifest.bytes - done)):
            hasher.update(chunk)
            done += len(chunk)
            on_step(done, manifest.bytes)
        _check_hash(path, manifest, hasher.hexdigest())
        hasher.update(file.read())
    return hasher.hexdigest()


def _check_hash(path: Path, manifest: Manifest, actual_hash: str) -> None:
    if actual_hash != manifest.sha256:
        raise _damage_error(path, "its content, whose SHA-256 does not match the manifest")


def strip_manifest(path: Path, manifest: Manifest) -> None:
    """Verify a backup, and turn it into the store's file. Raises Corrupt."""
    verify_and_hash(path, manifest, lambda _done, _total: None)
    with map_errors(path):
        os.truncate(path, manifest.bytes)


def extract(path: Path, manifest: Manifest, target: Path) -> Steps:
    """Extract a backup's store file in steps, then verify its hash. Raises Corrupt, DiskFull."""
    hasher, done = sha256(), 0
    with map_errors(path):
        source = path.open("rb")
    with source, map_errors(target):
        descriptor = os.open(target, CREATE_NEW, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            while chunk := source.read(min(_CHUNK, manifest.bytes - done)):
                hasher.update(chunk)
                file.write(chunk)
                done += len(chunk)
                yield done, manifest.bytes
    _check_hash(path, manifest, hasher.hexdigest())
