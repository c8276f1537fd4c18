"""Saves a store's facts in a file beside the store, with a stamp of the store's file.

Invariants:
- Facts that were read after `take_stamp` are true for as long as `read_stamp` returns that stamp.
- The file is only a cache. It is never synced, and may be lost or damaged at any time.
"""

import os
from contextlib import suppress
from pathlib import Path

import msgspec

from pyesdb.engine.node.cluster.file_states import add_checksum, strip_checksum
from pyesdb.engine.node.directory import SUMMARY
from pyesdb.engine.node.summaries.reading import StoreFacts
from pyesdb.platform.files import OVERWRITE, remove_file
from pyesdb.runtime.telemetry.clock import system_time_ns

_LAYOUT = 1
"""Raise this number when the meaning of the saved fields changes."""
_TICK_NS, _COARSE_TICK_NS = 50_000_000, 2_100_000_000
"""Two writes within this time may give a file the same modification time. The second value is for
file systems that store no fractions of a millisecond."""

Stamp = str
"""The inode, the size and the times of a store's file, while its WAL is empty."""
_decode = msgspec.msgpack.Decoder(tuple[int, Stamp, StoreFacts]).decode


def read_stamp(path: Path) -> Stamp | None:
    """Return None if the WAL has content, because a commit becomes visible after its last write."""
    try:
        with suppress(FileNotFoundError):  # first, because a checkpoint moves commits to the file
            if os.stat(f"{path}-wal").st_size:
                return None
        return _to_stamp(os.stat(path))
    except OSError:
        return None


def take_stamp(path: Path) -> Stamp | None:
    """Return a stamp that every later commit changes, or None.

    A second write within the same tick of the clock would not change the modification time. So the
    time of a file that was just written is set back by some microseconds. The amount is random, so
    that two processes do not give different contents the same stamp.
    """
    try:
        now, status = system_time_ns(), os.stat(path)
        age, modified = abs(now - status.st_mtime_ns), status.st_mtime_ns
        if read_stamp(path) is None or (modified % 1_000_000 == 0 and age < _COARSE_TICK_NS):
            return None
        if age < _TICK_NS:
            earlier = modified - 100 * (1 + int.from_bytes(os.urandom(2)) % 9_999)
            os.utime(path, ns=(status.st_atime_ns, earlier))
            status = os.stat(path)
            if status.st_mtime_ns >= modified:  # another process has just written the file
                return None
    except OSError:
        return None
    return _to_stamp(status)


def _to_stamp(status: os.stat_result) -> Stamp:
    return f"{status.st_ino} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


def load(path: Path, stamp: Stamp) -> StoreFacts | None:
    """Return the saved facts of a store's file, unless they are missing, damaged or stale."""
    with suppress(OSError, msgspec.DecodeError), open(_locate(path), "rb") as file:
        if (payload := strip_checksum(file.read())) is not None:
            layout, saved_stamp, facts = _decode(payload)
            if layout == _LAYOUT and saved_stamp == stamp:
                return facts
    return None


def save(path: Path, stamp: Stamp, facts: StoreFacts) -> bool:
    """Save the facts of a store's file. Return False if that has failed."""
    content = add_checksum(msgspec.msgpack.encode((_LAYOUT, stamp, facts)))
    with suppress(OSError):
        with open(os.open(_locate(path), OVERWRITE, 0o600), "wb") as file:
            file.write(content)
        if read_stamp(path) == stamp:  # else a scavenge or a new key may just have been confirmed
            return True
    with suppress(OSError):
        remove_file(_locate(path))
    return False


def export(path: Path) -> bytes:
    """Return the current saved facts of a store's file for `adopt`; empty if there are none."""
    facts = (stamp := read_stamp(path)) and load(path, stamp)
    return add_checksum(msgspec.msgpack.encode((_LAYOUT, "", facts))) if facts else b""


def adopt(path: Path, exported: bytes, chain: bytes) -> None:
    """Save facts beside a copy of their store's file, if they describe its last entry's `chain`."""
    with suppress(msgspec.DecodeError):
        layout, _, facts = _decode(strip_checksum(exported) or b"")
        if layout == _LAYOUT and facts.chain == chain and (stamp := take_stamp(path)):
            save(path, stamp, facts)


def _locate(path: Path) -> str:
    return os.path.join(os.path.dirname(path), SUMMARY)
