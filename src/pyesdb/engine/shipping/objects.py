"""The names and encodings of a bucket's objects. DESIGN.md describes them."""

import re
import threading
from collections.abc import Iterable, Iterator
from compression import zstd
from struct import Struct as Layout
from typing import NamedTuple
from zlib import crc32

import msgspec

from pyesdb.engine.shipping.bucket import DamagedObjectError
from pyesdb.engine.shipping.history import Change, History, Part, Point
from pyesdb.model.backup_folders import AuditEntry, Lineage
from pyesdb.model.catalog_summary import CatalogSummary
from pyesdb.model.errors import NewerFormat

VERSION = 1
AUDIT_MAX = 100_000
"""The index keeps this many entries of the audit log, because every reader loads it whole."""
LOG, STORES, COPY = "log", "stores", ".copy"
VERSIONED = f"{LOG}/versioned"
"""Marks a folder that has had versioning. Only an operator deletes this object."""
FRAME = Layout(">II")
"""The length and the CRC-32 of the compressed bytes that follow."""
INDEX_NAME = re.compile(r"log/index\.([0-9]+)(?:\.copy)?")
PACK_NAME = re.compile(r"log/pack\.([^./]+)\.([0-9]+)")
_STORE_OBJECT = re.compile(
    r"stores/([0-9]+)/(([0-9]+)-([0-9]+)-[0-9a-f]+)\.(base|entries)\.([0-9]+)\.([0-9]+)(\..*)?"
)
_compressors = threading.local()


class CatalogState(msgspec.Struct, frozen=True):
    """The templates, tokens, window and lineage at a position of the catalog."""

    position: int
    summary: CatalogSummary
    window: int = 0
    """The length of the backup window that applies; 0 if it is not recorded."""
    lineage: Lineage = Lineage()


class Moment(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of a directory's stores at the start of its last finished round."""

    time: int
    ends: dict[int, Point] = {}
    """By incarnation: the state at `time`, if the bucket also has later entries."""
    behind: list[int] = []
    """The incarnations whose changes up to `time` the round could not ship."""


class AuditPart(msgspec.Struct, frozen=True):
    """The audit log past the catalog position `after`. Its last entry has the position `until`."""

    after: int
    until: int
    entries: list[AuditEntry]


class Pack(msgspec.Struct, frozen=True):
    """The first frame of a pack. The frames of `parts` follow in their order."""

    version: int
    session: str
    time: int
    seen: dict[str, int]
    """The last pack of each node that this pack's writer had applied."""
    index: int
    """The number of the index that this pack's writer had read."""
    catalog: CatalogState | None
    """Omitted (None) if the catalog is large and unchanged."""
    changes: list[Change]
    parts: list[Part]
    complete_until: int = 0
    """The time up to which the bucket has all changes of the writer's stores, except for gaps.

    The value is 0 unless this is the last pack of its round.
    """
    idle_until: int = 0
    """Like `complete_until`, for the writer's previous pack. Idle rounds write no pack."""
    moment: Moment | None = None
    """None in a cluster, and before release 0.4.0."""
    audit: AuditPart | None = None


class Index(msgspec.Struct):
    """The bucket's state after applying each node's packs up to its number in `packs`."""

    version: int
    number: int = 0
    time: int = 0
    """When the newest pack was written."""
    packs: dict[str, int] = {}
    sessions: dict[str, str] = {}
    """The session that wrote each node's last pack."""
    catalog: CatalogState | None = None
    stores: dict[int, History] = {}
    to_sweep: set[int] = set()
    """The incarnations whose obsolete objects are deleted after this index has been written."""
    complete_until: dict[str, int] = {}
    """The latest `Pack.complete_until` of each node."""
    moment: Moment | None = None
    """From the last pack."""
    audit: list[AuditEntry] = []
    audit_until: int = 0
    """The catalog position of the last entry in `audit`."""


class _Versioned(msgspec.Struct):
    version: int


class StoreObject(NamedTuple):
    """The parsed name of a base, or of an object with the entries after `first` up to `last`."""

    name: str
    incarnation: int
    span: str
    erasure: int
    is_base: bool
    first: int
    last: int
    time: int
    """The creation time of the base, or of the span to which the entries belong."""
    is_complete: bool


def index_name(number: int) -> str:
    """The name of an index."""
    return f"{LOG}/index.{number:012}"


def pack_name(node: str, number: int) -> str:
    """The name of a node's pack."""
    return f"{LOG}/pack.{node}.{number:012}"


def probe_name(node: str) -> str:
    """The name of the object with which a node probes the bucket."""
    return f"{LOG}/probe.{node}"


def span_id(erasure: int, time: int, session: str) -> str:
    """The id of a new span. Between two erasures, ids sort by time."""
    return f"{erasure}-{time:017}-{session}"


def base_name(incarnation: int, span: str, seq: int, time: int) -> str:
    """The name of a base."""
    return f"{STORES}/{incarnation}/{span}.base.{seq}.{time}"


def entries_name(incarnation: int, span: str, after: int, last: int) -> str:
    """The name of an object with folded entries."""
    return f"{STORES}/{incarnation}/{span}.entries.{after}.{last}"


def parse_names(names: Iterable[str]) -> Iterator[StoreObject]:
    """Parse names, and skip the objects of other programs."""
    for match in filter(None, map(_STORE_OBJECT.fullmatch, names)):
        is_base, first, second = match[5] == "base", int(match[6]), int(match[7])
        last, time = (first, second) if is_base else (second, int(match[4]))
        owner = int(match[1]), match[2], int(match[3])
        yield StoreObject(match[0], *owner, is_base, first, last, time, not match[8])


def to_frame(content: bytes) -> bytes:
    """Compress bytes, and add their length and checksum."""
    if not hasattr(_compressors, "own"):  # creating one costs more than compressing a small frame
        _compressors.own = zstd.ZstdCompressor(1)
    body: bytes = _compressors.own.compress(content, zstd.ZstdCompressor.FLUSH_FRAME)
    return FRAME.pack(len(body), crc32(body)) + body


def frame_size(data: bytes | bytearray) -> int:
    """The size of the frame with which `data` begins, or of a header if `data` is shorter."""
    return FRAME.size + (FRAME.unpack_from(data)[0] if len(data) >= FRAME.size else 0)


def is_intact(frame: bytes) -> bool:
    """Whether a frame matches its stored length and checksum."""
    body = frame[FRAME.size :]
    return bool(body) and frame.startswith(FRAME.pack(len(body), crc32(body)))


def decode_frame(name: str, frame: bytes) -> bytes:
    """Reverse `to_frame`. Raises DamagedObjectError."""
    if not is_intact(frame):
        raise DamagedObjectError(name)
    return zstd.decompress(frame[FRAME.size :])


def read_frames(name: str, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the content of each frame of an object. Raises DamagedObjectError."""
    buffer = bytearray()
    for chunk in chunks:
        buffer += chunk
        while len(buffer) >= (size := frame_size(buffer)):
            yield decode_frame(name, bytes(buffer[:size]))
            del buffer[:size]
    if buffer:
        raise DamagedObjectError(name)


def encode(value: Pack | Index) -> bytes:
    """Encode an index, or the first frame of a pack."""
    return to_frame(msgspec.msgpack.encode(value))


def decode[T](name: str, data: bytes, kind: type[T]) -> T:
    """Decode the first frame of an object. Raises DamagedObjectError, NewerFormat."""
    content = decode_frame(name, data[: frame_size(data)])
    try:
        version = msgspec.msgpack.decode(content, type=_Versioned).version
        if version > VERSION:
            raise NewerFormat(
                f"The object {name} has version {version}, but this pyesdb supports version "
                f"{VERSION}. Upgrade pyesdb."
            )
        return msgspec.msgpack.decode(content, type=kind)
    except msgspec.MsgspecError:
        raise DamagedObjectError(name) from None
