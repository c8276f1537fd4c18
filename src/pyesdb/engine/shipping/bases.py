"""Writes a base, which is an ordinary backup, into the bucket."""

import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryFile
from time import monotonic
from typing import IO, NamedTuple

from pyesdb.engine.machine.erasures import RECORDED_AT
from pyesdb.engine.machine.state import State
from pyesdb.engine.node import staging
from pyesdb.engine.node.backups.backup import CATCH_UP_S, write_backup
from pyesdb.engine.node.node import Node
from pyesdb.engine.shipping import objects
from pyesdb.engine.shipping.bucket import CHUNK_BYTES, Bucket
from pyesdb.engine.shipping.history import Base, Change, History, Point, Span
from pyesdb.engine.shipping.local_stores import LocalStore
from pyesdb.engine.sqlite import backup_format, files
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.store.reading import progress
from pyesdb.model.erasures import ERASURES_SINCE
from pyesdb.model.errors import DiskFull, StoreRemoved
from pyesdb.platform.files import remove_file
from pyesdb.runtime.concurrency.backoff import Backoff
from pyesdb.runtime.telemetry.clock import is_future, now_us

EVERY_US = 7 * 86_400_000_000
"""A changed store gets a new base after this time, or after the backup window if that is less."""
ENTRIES_MIN_BYTES = 16 << 20
"""Entries below this total size replay in seconds, so their size never triggers a new base."""
_DAY_US = 86_400_000_000
_UNDELAYED_SPANS = 4
"""After this many spans in a day, each further span waits twice as long as the previous one."""
_SPAN_DELAY = Backoff(10.0, 3600.0)


class BaseOrder(NamedTuple):
    """A request to write a base backup. An empty `span` starts a new span."""

    store: LocalStore
    span: str
    erasure: int
    after: int
    """The time of the previous base. The new base is later, even if the clock was set back."""


class WrittenBase(NamedTuple):
    """An uploaded base, with the store's position and the duration of the work."""

    base: Base
    change: Change
    position: int
    work_s: float


class BaseProgress:
    """The progress of a base through its three stages: backup, compression and upload."""

    def __init__(self) -> None:
        self._fraction = 0.0
        self._upload: tuple[IO[bytes], int] | None = None

    def advance(self, stage: int, done: int, total: int) -> None:
        """Record the progress within a stage, which counts from 0."""
        self._fraction = (stage + done / max(1, total)) / 3

    def watch_upload(self, file: IO[bytes]) -> None:
        """Follow the position in a file, because the cloud library reports no progress."""
        size = file.tell()
        file.seek(0)
        self._upload = file, size

    def measure(self) -> float:
        """Return the finished fraction. Any thread may call this."""
        if self._upload is not None:
            file, size = self._upload
            with suppress(ValueError):  # the upload has ended, and the file is closed
                if (position := file.tell()) < size:  # the library first seeks to the end
                    self.advance(2, position, size)
        return self._fraction


def is_due(span: Span, now: int, window_us: int) -> bool:
    """Whether a span's entries have outgrown its newest base, or that base is too old."""
    base = span.bases[-1]
    is_old = now - base.time >= min(EVERY_US, window_us) or is_future(base.time)
    is_outgrown = span.size > max(base.size, ENTRIES_MIN_BYTES)
    return span.end.seq > base.point.seq and (is_old or is_outgrown)


def is_delayed(history: History, now: int) -> bool:
    """Whether a new span must wait. Otherwise a failing journal would cause a base per round."""
    excess = sum(span.since > now - _DAY_US for span in history.spans) - _UNDELAYED_SPANS
    waited_us = abs(now - history.spans[-1].since)
    return excess >= 0 and waited_us / 1e6 < _SPAN_DELAY.after(excess + 1)


def write_base(
    node: Node,
    bucket: Bucket,
    order: BaseOrder,
    session: str,
    check_running: Callable[[], None],
    meter: BaseProgress | None = None,
) -> WrittenBase:
    """Upload a base backup. It takes effect once a pack records the returned change."""
    began, record, key = monotonic(), order.store.record, order.store.read_key()
    meter = meter or BaseProgress()
    with staging.new_draft(node, record.store_id) as draft, map_errors(draft.folder):
        now, store_time, erased = _back_up(node, order, draft.file, check_running, meter)
        time = max(now, store_time, order.after + 1)
        size = draft.file.stat().st_size
        manifest = backup_format.read_manifest(draft.file)
        if manifest.incarnation != record.incarnation or key != order.store.read_key():
            raise StoreRemoved(f"Store {record.store_id!r} was replaced during its backup.")
        span = order.span or objects.span_id(order.erasure, time, session)
        name = objects.base_name(record.incarnation, span, manifest.seq, time)
        _upload(bucket, name, draft.file, check_running, meter)
    chain = bytes.fromhex(manifest.chain)
    written = now if is_future(time) else 0
    base = Base(name, Point(manifest.seq, chain, time), size, written, manifest.key, erased)
    if order.span:
        change = Change(record.incarnation, span=span, base=base)
    else:
        new_span = Span(span, key, [base], Point(manifest.seq, chain, base.time))
        change = Change(record.incarnation, erasure=order.erasure, new_span=new_span)
    return WrittenBase(base, change, manifest.position, monotonic() - began)


def _back_up(
    node: Node, order: BaseOrder, path: Path, check_running: Callable[[], None], meter: BaseProgress
) -> tuple[int, int, int | None]:
    """Write a backup. Return the system time, the store's clock and `Base.erased` just after it."""
    store_id, times = order.store.record.store_id, list[tuple[int, State]]()

    def on_progress(done: int, total: int) -> None:
        check_running()
        meter.advance(0, done, total)
        if not times:
            times.append((now_us(), runtime.peek(progress.state)))

    with node.open_stores.visit(store_id, keep_if_used=False):
        runtime = node.runtime(store_id)
        needed_bytes = 2 * files.size_with_wal(runtime.path)
        if shutil.disk_usage(path.parent).free < needed_bytes:  # a full disk would fail the appends
            raise DiskFull(f"A base needs {needed_bytes:,} free bytes in the database's directory.")
        if not order.span:  # a stale replica must not start the newest span
            runtime.catch_up(CATCH_UP_S)
        write_backup(node, store_id, path, on_progress, sync=False)
        now, state = times[0]
        if backup_format.read_manifest(path).seq > state.seq:  # a compact copy may be later
            now, state = now_us(), runtime.peek(progress.state)
        meta = dict(runtime.peek(lambda reader: reader.all("meta")))
    erased = meta.get(RECORDED_AT, 0) if meta["machine"] >= ERASURES_SINCE else None
    return now, state.clock, erased


def _upload(
    bucket: Bucket, name: str, path: Path, check_running: Callable[[], None], meter: BaseProgress
) -> None:
    size = path.stat().st_size
    with TemporaryFile(dir=path.parent) as compressed:
        with path.open("rb") as source:
            while chunk := source.read(CHUNK_BYTES):
                check_running()
                compressed.write(objects.to_frame(chunk))
                meter.advance(1, source.tell(), size)
        remove_file(path)
        meter.watch_upload(compressed)
        bucket.upload(name, compressed)
