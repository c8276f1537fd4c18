"""Saves templates, token digests and the list of stores with each backup round.

Each database has a file of its own. A new server that backs up into the same directory before the
restore must not overwrite the record that the restore needs.

Invariant: a record is replaced as a whole, and its checksum detects any changed byte.
"""

from datetime import datetime
from hashlib import sha256
from pathlib import Path
from urllib.parse import quote
from uuid import uuid4

import msgspec
from msgspec.structs import replace

from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.model.catalog_summary import CatalogSummary
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import Corrupt, NewerFormat
from pyesdb.platform.files import remove_file, replace_file, write_synced
from pyesdb.runtime.telemetry.clock import now_us

VERSION = 2
"""A record of version 1 has the same layout, but no expiring tokens."""


class StoreList(msgspec.Struct, frozen=True):
    """The stores that existed at a time."""

    time: datetime
    incarnations: dict[str, list[int]]
    """By store id: its incarnation, and those that it continues, whose backups are its own."""


class CatalogRecord(msgspec.Struct, frozen=True):
    """The summary of a database's catalog at the time `written`, without its erasures."""

    database: str
    written: datetime
    catalog: CatalogSummary
    stores: StoreList | None = None
    """None before release 0.7.0, and if the run's token may not have seen all stores."""


class _File(msgspec.Struct, frozen=True):
    version: int
    sha256: str
    """The checksum of the raw bytes of `record`."""
    record: msgspec.Raw


def record_path(directory: Path, database: str) -> Path:
    """Return the path of a database's catalog record."""
    return directory / f"catalog.{quote(database, safe='')}.json"


def write(
    directory: Path,
    database: str,
    summary: CatalogSummary,
    stores: StoreList | None,
    *,
    always: bool,
) -> None:
    """Durably replace a database's record. Skip an unchanged record unless `always` is set.

    Without `stores`, the recorded list stays.
    """
    try:
        previous = read(directory, database)
    except Corrupt:
        previous = None
    # A catalog that was lost and rebuilt has no record of earlier tokens.
    guarded = summary.guarded or (previous is not None and previous.catalog.guarded)
    catalog = replace(summary, guarded=guarded, erased={}, expired={})
    if summary.tokens is None:  # only an administrator is known to see all stores
        stores = None
    elif stores is None and previous is not None:
        stores = previous.stores
    record = CatalogRecord(database, to_datetime(now_us()), catalog, stores)
    if not always and previous is not None and _encode_facts(previous) == _encode_facts(record):
        return
    encode = msgspec.json.encode
    body = msgspec.json.format(encode(record))
    content = encode(_File(VERSION, sha256(body).hexdigest(), msgspec.Raw(body))) + b"\n"
    write_whole(record_path(directory, database), content)


def _encode_facts(record: CatalogRecord) -> bytes:
    """Encode a record without its times, for a comparison. JSON has no tuples."""
    return msgspec.json.encode((record.catalog, record.stores and record.stores.incarnations))


def write_whole(path: Path, content: bytes) -> None:
    """Durably create or replace a file, so that no reader finds a part of it."""
    temporary_path = path.with_name(f"{path.name}.{uuid4().hex}.part")
    with map_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            write_synced(temporary_path, content)
            replace_file(temporary_path, path)
        finally:
            remove_file(temporary_path, missing_ok=True)
        files.sync(path.parent)


def read(directory: Path, database: str) -> CatalogRecord | None:
    """Return a database's record, or None if it has none. Raises Corrupt, NewerFormat."""
    path = record_path(directory, database)
    with map_errors(path):
        if not path.exists():
            return None
        content = path.read_bytes()
    try:
        envelope = msgspec.json.decode(content, type=_File)
        if envelope.version > VERSION:
            raise NewerFormat(
                f"{path} is a record of version {envelope.version}, but this pyesdb supports "
                f"version {VERSION}. Upgrade pyesdb."
            )
        if sha256(envelope.record).hexdigest() != envelope.sha256:
            raise _damage_error(path, "its checksum is wrong")
        return msgspec.json.decode(envelope.record, type=CatalogRecord)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise _damage_error(path, str(error)) from None


def _damage_error(path: Path, reason: str) -> Corrupt:
    return Corrupt(
        f"The record of templates and access tokens, {path}, is damaged ({reason}). Nothing was "
        "restored. Replace the file with an intact copy. Without that file, only the stores are "
        "restored, so add access tokens afterwards."
    )
