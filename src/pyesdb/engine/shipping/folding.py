"""Folds the packs: groups their entries by store, writes a new index, and deletes old objects.

Invariant: an object is deleted only after an index that does not need it is stored. If several
folds run at once, only one creates that index.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

from pyesdb.engine.shipping import objects
from pyesdb.engine.shipping.bucket import Bucket
from pyesdb.engine.shipping.objects import Index, StoreObject
from pyesdb.engine.shipping.parallel import map_ahead
from pyesdb.engine.shipping.view import BucketView, EntrySpool
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.runtime.telemetry.log import backup_logger as logger

ORPHAN_US = 2 * 86_400_000_000
"""Unindexed objects are deleted only at this age, because a pack may yet refer to them."""
_SWEEP_EVERY = 24
"""Every nth fold lists all objects, to find the uploads of crashed shippers."""
_UPLOADS = 4
"""How many objects a fold uploads at the same time. Each may keep three parts in memory."""


def fold(bucket: Bucket, scratch: Path, window_us: int, check_running: Callable[[], None]) -> None:
    """Fold all packs, and expire the backups that are older than the window."""
    began = now_us()
    _finish_previous_fold(bucket)
    with TemporaryFile(dir=scratch) as file:
        spool = EntrySpool(file)
        view = BucketView(bucket, spool).refresh()
        index = view.index
        entries = _sort_entries(index, spool, scratch, check_running)
        deque(map_ahead(partial(_upload_and_close, bucket), entries, _UPLOADS), maxlen=0)
    for name in view.lost:
        logger.error("The backup object %s is missing or damaged. Its stores get new bases.", name)
    expired = {key for key, history in index.stores.items() if history.expire(began - window_us)}
    index.to_sweep = view.erased | expired | (index.to_sweep if is_interrupted(view) else set())
    index.number += 1
    name, content = objects.index_name(index.number), objects.encode(index)
    if not bucket.create(name, content):
        # The other fold may have erased a store before this fold uploaded its entries.
        newer = BucketView(bucket).refresh().index
        erased = {key for key, history in newer.stores.items() if history.erasure}
        _sweep(bucket, newer, erased.intersection(key for key, _ in spool.after), began)
        return
    bucket.upload(name + objects.COPY, BytesIO(content))
    _sweep(bucket, index, None if index.number % _SWEEP_EVERY == 0 else index.to_sweep, began)
    _delete_replaced(view, index)


def _finish_previous_fold(bucket: Bucket) -> None:
    """Retry the last fold's deletions. While they are denied, no fold adds further objects."""
    view = BucketView(bucket).read_index()
    if is_interrupted(view):
        # No object counts as an orphan, because packs after this index may refer to it.
        _sweep(bucket, view.index, view.index.to_sweep, now=0)
        _delete_replaced(view, view.index)


def _sort_entries(
    index: Index, spool: EntrySpool, scratch: Path, check_running: Callable[[], None]
) -> Iterator[tuple[str, IO[bytes]]]:
    """Yield the name of each span's new object, and an open temporary file with its content."""
    for (incarnation, span_id), after in spool.after.items():
        check_running()
        if span := index.stores[incarnation].find(span_id):
            with ExitStack() as on_error:
                file = on_error.enter_context(TemporaryFile(dir=scratch))
                file.writelines(spool.frames(incarnation, span_id))
                on_error.pop_all()
            yield objects.entries_name(incarnation, span_id, after, span.end.seq), file


def _upload_and_close(bucket: Bucket, entries: tuple[str, IO[bytes]]) -> None:
    name, file = entries
    with file:
        bucket.upload(name, file)


def _delete_replaced(view: BucketView, index: Index) -> None:
    """Delete the packs and earlier indexes last, because they mark a fold as unfinished."""
    view.bucket.delete(
        sorted(name for name in view.names if _is_replaced(name, index.number, index.packs))
    )


def is_interrupted(view: BucketView) -> bool:
    """Whether the last fold has not finished its deletions."""
    return any(_is_replaced(name, view.index.number, view.folded_packs) for name in view.names)


def is_erasing(view: BucketView) -> bool:
    """Whether erased data remains until a fold has run, or has finished its deletions."""
    stores, unswept = view.index.stores, view.index.to_sweep if is_interrupted(view) else ()
    return bool(view.erased) or any(stores[key].erasure for key in unswept)


def _is_replaced(name: str, index: int, packs: dict[str, int]) -> bool:
    """Whether an index replaces a pack, an earlier index, or an unfinished upload of either."""
    if match := objects.PACK_NAME.match(name):
        return int(match[2]) <= packs.get(match[1], 0)
    match = objects.INDEX_NAME.match(name)
    return match is not None and int(match[1]) < index


def _sweep(bucket: Bucket, index: Index, incarnations: Iterable[int] | None, now: int) -> None:
    """Delete the unneeded objects of some stores, or of all stores."""
    folders = [f"{objects.STORES}/{incarnation}" for incarnation in incarnations or ()]
    for folder in [objects.STORES] if incarnations is None else folders:
        stored = objects.parse_names(bucket.names(folder))
        if names := [item.name for item in stored if _is_unneeded(item, index, now)]:
            bucket.delete(names)


def _is_unneeded(item: StoreObject, index: Index, now: int) -> bool:
    history, is_old = index.stores.get(item.incarnation), item.time < now - ORPHAN_US
    if history is None or item.erasure > history.erasure:
        return is_old
    if item.erasure < history.erasure:
        return True
    span = history.find(item.span)
    if span is None:
        return is_old or (bool(history.spans) and item.span < history.spans[0].id)
    if any(base.name == item.name for base in span.bases):
        return False
    return item.last <= span.bases[0].point.seq or (item.is_base and is_old)


def has_erased(view: BucketView, erasures: dict[int, int]) -> bool:
    """Whether the erasures (keyed by incarnation) are complete. Deletes stray older objects."""
    bucket = view.bucket
    if view.erased.intersection(erasures) or is_interrupted(view):
        return False
    for incarnation, erasure in erasures.items():
        if view.get_erasure(incarnation) < erasure:
            return False
        stored = objects.parse_names(bucket.names(f"{objects.STORES}/{incarnation}"))
        if stray_names := [item.name for item in stored if item.erasure < erasure]:
            bucket.delete(stray_names)  # left by a shipper that crashed during the fold
    return True
