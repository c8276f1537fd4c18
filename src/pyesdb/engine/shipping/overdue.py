"""Finds changes that have waited too long for the bucket, without the help of a shipper.

A shipper that has died reports nothing, and an idle database needs none. So this module searches
the catalog and the journals for a change after the last complete round.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from pyesdb.engine.node import reconcile
from pyesdb.engine.node.catalog import catalog, shipping, tokens
from pyesdb.engine.node.node import Node
from pyesdb.engine.shipping.report import FILE_NAME, Report
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading import progress
from pyesdb.engine.store.reading.read import build, position_at
from pyesdb.engine.store.writing import journal
from pyesdb.model.errors import PyesdbError

LIMIT_US = 86_400_000_000
"""A change may wait this long, or twice the usual interval between rounds if that is longer."""
_SHIPPED_STREAMS = catalog.PREFIX, catalog.TEMPLATE_PREFIX, tokens.PREFIX
_PAGE = 1000


def is_overdue(node: Node, report: Report, now: int) -> bool:
    """Whether a change or a store has waited longer than its limit."""
    cutoff = now - max(LIMIT_US, 2 * report.usual_interval)
    if report.complete_until >= cutoff:
        return False
    if report.waiting or node.system.ask(partial(_has_catalog_change, node, report, cutoff)):
        return True
    records = [record for record in node.catalog.records().values() if record.ready]
    records += [record for record in node.catalog.trash() if record.removed >= cutoff]
    return any(_has_store_change(node, record, report, cutoff) for record in records)


def _has_catalog_change(node: Node, report: Report, cutoff: int, reader: Reader) -> bool:
    after = report.position or position_at(reader, report.complete_until)
    before = position_at(reader, cutoff) + 1
    while events := build(reader, node.system, reader.all("all_forwards", after, before, _PAGE)):
        if any(
            event.stream.startswith(_SHIPPED_STREAMS) or event.type == shipping.ERASURE_REQUESTED
            for event in events
        ):
            return True
        after = events[-1].position
    return False


def _has_store_change(node: Node, record: catalog.Record, report: Report, cutoff: int) -> bool:
    since, shipped = report.complete_until, report.recent.get(record.incarnation, 0)

    def has_old_change(reader: Reader) -> bool:
        last = progress.read_last_state(reader)
        if last.seq <= shipped or last.clock < since:
            return False
        return last.clock < cutoff or position_at(reader, cutoff) > position_at(reader, since)

    with suppress(PyesdbError, OSError):  # `doctor` and the calls report an unreadable store
        folder = node.layout.folder(record.store_id)
        records = _read_journal(folder if record.ready else reconcile.trash_folder(node, record))
        oldest = next((each for each in records if each.time >= since and each.seq > shipped), None)
        if oldest is not None and oldest.time < cutoff:
            return True
        # A scavenge or the size limit may have dropped older records. Idle stores stay closed.
        if record.ready and (oldest is not None or _was_journal_changed(node, folder, since)):
            with node.open_stores.visit(record.store_id):
                return node.runtime(record.store_id).peek(has_old_change)
    return False


def _was_journal_changed(node: Node, folder: Path, since: int) -> bool:
    """Whether a journal was changed after a time, or after the report if the clocks differ."""
    reported = (node.base / FILE_NAME).stat().st_mtime_ns
    return (folder / journal.NAME).stat().st_mtime_ns >= min(since * 1000, reported)


def _read_journal(folder: Path) -> Iterator[journal.Record]:
    for path in (*(file.path for file in journal.closed_files(folder)), folder / journal.NAME):
        with suppress(FileNotFoundError):
            yield from (record for record, _ in journal.parse_records(path.read_bytes()))
