"""Caches the last entry of each closed replica, even across restarts.

A node compares all its replicas after a start and for each status request. Opening 10,000 files
would exceed the request's timeout, and would slow down all calls.

Invariant: this is only a cache. A state is valid while the stamp of its file is unchanged, and the
saved states may be lost or damaged at any time.
"""

import threading
import zlib
from contextlib import suppress
from pathlib import Path

import msgspec

from pyesdb.model.results import CopyState
from pyesdb.platform.files import remove_file
from pyesdb.runtime.telemetry.log import cluster_logger as logger

FILE = ".pyesdb.copies"
SAVE_EVERY_S = 60.0
_CHECKSUM_BYTES = 4

Stamp = tuple[int, ...]
"""The result of `sqlite.files.content_stamp`."""


class FileState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A file's cached state (see `CopyState`), valid until the file's stamp changes."""

    stamp: Stamp
    entry: int
    chain: bytes
    is_clean: bool
    clock: int = 0
    closed: int | None = None
    """The number of the last `Close`; None if it is unknown."""

    @property
    def exists(self) -> bool:
        """Whether the stamp describes an existing file."""
        return self.stamp[0] > 0

    @property
    def has_log(self) -> bool:
        """Whether the file's write-ahead log has content."""
        return self.stamp[2] > 0

    def of(self, store_id: str, incarnation: int) -> CopyState:
        """Convert this state to the `CopyState` of a store's replica."""
        entry, chain = self.entry, self.chain
        marks = {entry: chain}
        return CopyState(
            store_id,
            incarnation,
            entry,
            chain.hex(),
            marks=marks,
            is_clean=self.is_clean,
            clock=self.clock,
        )


class FileStates:
    """A thread-safe cache of the file states in the directory `base`, by incarnation."""

    def __init__(self, base: Path) -> None:
        self._path = base / FILE
        self._states: dict[int, FileState] = {}
        self._has_changed = False
        self._save_lock = threading.Lock()

    def get(self, incarnation: int, stamp: Stamp) -> FileState | None:
        """Return the state of a file, unless it is unknown or the file has changed."""
        state = self._states.get(incarnation)
        return state if state is not None and state.stamp == stamp else None

    def put(self, incarnation: int, state: FileState) -> None:
        """Remember a state. The file must have had that state when the stamp was taken."""
        if state.exists and self._states.get(incarnation) != state:
            self._states[incarnation], self._has_changed = state, True

    def forget(self, incarnation: int) -> None:
        """Drop the state of a file, so that the file is read when its state is next needed."""
        if self._states.pop(incarnation, None) is not None:
            self._has_changed = True

    def incarnations(self) -> list[int]:
        """Return the incarnations that have a cached state."""
        return list(self._states)

    def load(self) -> None:
        """Load the saved states. A missing or damaged file is ignored."""
        with suppress(OSError, msgspec.DecodeError):
            if (encoded := strip_checksum(self._path.read_bytes())) is not None:
                self._states = msgspec.msgpack.decode(encoded, type=dict[int, FileState])

    def save(self) -> None:
        """Save any changes. Skip files with a WAL, which a power cut can damage undetected."""
        with self._save_lock:
            if not self._has_changed:
                return
            self._has_changed = False
            states = self._states.copy()
            synced_states = {key: state for key, state in states.items() if not state.has_log}
            encoded = msgspec.msgpack.encode(synced_states)
            try:
                self._path.touch(0o600)
                self._path.write_bytes(add_checksum(encoded))
            except OSError as error:
                self._has_changed = True
                with suppress(OSError):  # a partial file would waste space on a full disk
                    remove_file(self._path)
                logger.debug("%s cannot be written: %s", self._path, error)


def add_checksum(payload: bytes) -> bytes:
    """Prefix a file's payload with its CRC-32."""
    return zlib.crc32(payload).to_bytes(_CHECKSUM_BYTES) + payload


def strip_checksum(content: bytes) -> bytes | None:
    """Return the payload of a result of `add_checksum`; None if it is damaged."""
    payload = content[_CHECKSUM_BYTES:]
    return payload if add_checksum(payload) == content else None
