"""Keeps the entries that a stuck replica needs, after their shared stream has been deleted.

A replica without its key, or with a damaged file, applies no entries. Unless a majority of the
replicas has applied a period, each stuck node saves it (`cluster.upkeep.stuck_periods`).

    saved/<incarnation>.<after>.<last>   a CRC-32, then the time and the batch of each entry

The batches are saved unchanged, so the batches of an encrypted store stay encrypted.

Invariant: a period is deleted only if this node's replica has synced all its entries, the store
was erased, or this node neither has nor needs a replica.
"""

import os
import threading
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

import msgspec

from pyesdb.engine.log.encoding import BatchCodec
from pyesdb.engine.node.cluster.file_states import add_checksum, strip_checksum
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.sqlite.forking import in_sqlite
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.engine.store.writing.write_connection import CommitInDoubtError
from pyesdb.model.commands import Entry
from pyesdb.model.errors import Corrupt
from pyesdb.model.limits import POSITION_MAX
from pyesdb.model.patterns import compile_lazily
from pyesdb.platform.files import OVERWRITE, remove_file, replace_file, write_synced
from pyesdb.runtime.telemetry.log import cluster_logger as logger

FOLDER = "saved"
_NAME = compile_lazily(r"([0-9]+)\.([0-9]+)\.([0-9]+)")
_STAGING = "new"

TimedBatch = tuple[int, bytes]
"""The time of an entry (us), and its encoded batch."""
_decode = msgspec.msgpack.Decoder(list[TimedBatch]).decode


class SavedPeriod(NamedTuple):
    """The entries of a store from `after` + 1 to `last`."""

    incarnation: int
    after: int
    last: int


class SavedPeriods:
    """The saved periods in a node's directory. Any thread may call the methods."""

    def __init__(self, base: Path) -> None:
        self._folder = base / FOLDER
        self._mutex = threading.Lock()
        """Held while a file is written or deleted."""
        self._periods: dict[int, frozenset[SavedPeriod]] = {}

    def load(self) -> None:
        """List the files, and delete an unfinished one."""
        with map_errors(self._folder), suppress(FileNotFoundError):
            remove_file(self._folder / _STAGING, missing_ok=True)
            for match in filter(None, map(_NAME.fullmatch, os.listdir(self._folder))):
                self._remember(SavedPeriod(*map(int, match.groups())))

    def _remember(self, period: SavedPeriod) -> None:
        self._periods[period.incarnation] = frozenset([*self.of(period.incarnation), period])

    def incarnations(self) -> list[int]:
        """The stores that have saved periods, including a period that is being written."""
        with self._mutex:
            return list(self._periods)

    def of(self, incarnation: int) -> list[SavedPeriod]:
        """The saved periods of a store, oldest first. Never blocks."""
        return sorted(self._periods.get(incarnation, ()))

    def _path(self, period: SavedPeriod) -> Path:
        return self._folder / ".".join(map(str, period))

    def add(
        self, period: SavedPeriod, batches: Sequence[TimedBatch], is_needed: Callable[[], bool]
    ) -> None:
        """Save a period durably. `is_needed` runs under the mutex, so no erasure misses it."""
        assert len(batches) == period.last - period.after
        encoded, staging = msgspec.msgpack.encode(batches), self._folder / _STAGING
        with self._mutex, map_errors(self._folder):
            if not is_needed():
                return
            self._folder.mkdir(mode=0o700, exist_ok=True)
            try:
                write_synced(staging, add_checksum(encoded), OVERWRITE)
                replace_file(staging, self._path(period))
            finally:
                remove_file(staging, missing_ok=True)
            try:
                files.sync(self._folder)
                files.sync(self._folder.parent)
            except BaseException:  # only durable periods may be listed
                remove_file(self._path(period))
                raise
            self._remember(period)

    def delete(self, incarnation: int, up_to: int = POSITION_MAX) -> None:
        """Delete the periods of a store that have no entry after `up_to`."""
        with self._mutex, map_errors(self._folder):
            periods = self.of(incarnation)
            unneeded = [period for period in periods if period.last <= up_to]
            if not unneeded:
                return
            for period in unneeded:
                remove_file(self._path(period), missing_ok=True)
            files.sync(self._folder)
            if remaining := frozenset(periods).difference(unneeded):
                self._periods[incarnation] = remaining
            else:
                del self._periods[incarnation]

    def apply(self, incarnation: int, applier: Applier, path: Path, codec: BatchCodec) -> bool:
        """Apply the periods that continue the closed replica at `path`, and delete them.

        Returns whether any entries were applied. Raises PyesdbError.
        """
        with closing(applier), in_sqlite():
            before, _ = applier.begin()
            applier.rollback()
            try:
                for period in self.of(incarnation):
                    if period.after <= applier.known.last_entry < period.last:
                        self._apply_period(period, applier, codec)
            except CommitInDoubtError as error:
                raise error.error from error
            last = applier.known.last_entry
            files.sync_wal(path)
        self.delete(incarnation, last)
        return last > before

    def _apply_period(self, period: SavedPeriod, applier: Applier, codec: BatchCodec) -> None:
        try:
            batches = self._read(period)
        except Corrupt as error:  # another node's replica may have the entries
            logger.error("%s", error)
            return
        for number, (time_us, batch) in enumerate(batches, period.after + 1):
            if number > applier.known.last_entry:
                applier.deliver(Entry(number, time_us, codec.decode(batch)))
            elif time_us > applier.known.clock:  # the log has lost an entry of the replica
                logger.error("%s does not continue its store's replica.", self._path(period))
                return

    def _read(self, period: SavedPeriod) -> list[TimedBatch]:
        path = self._path(period)
        with map_errors(path):
            encoded = strip_checksum(path.read_bytes())
        if encoded is None:
            raise Corrupt(f"{path} is damaged, so this node needs another node's replica.")
        return _decode(encoded)
