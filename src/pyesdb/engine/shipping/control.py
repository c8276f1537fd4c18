"""Switches continuous backup on and off, requests erasures, and reports the status."""

import os
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from pyesdb.engine.node.backups.journals import SHIPPER_LOCK
from pyesdb.engine.node.catalog import shipping
from pyesdb.engine.node.catalog.catalog import append_to_catalog
from pyesdb.engine.node.node import Node
from pyesdb.engine.sqlite.errors import typed_errors
from pyesdb.engine.store.writing import journal
from pyesdb.model.continuous_backup import BackupStatus
from pyesdb.model.errors import InvalidConfig, NewerFormat, WrongExpectedVersion
from pyesdb.platform.files import remove_file, replace_file
from pyesdb.runtime.telemetry.clock import now_us

SINCE_MACHINE = 4
REPORT = ".pyesdb.backup"
"""The file in which the shipper reports its last round to other processes."""


class Report(msgspec.Struct, frozen=True):
    """The result of the shipper's last round. Times are microseconds since 1970."""

    complete_until: int
    """The bucket has all changes from before this time."""
    valid_until: int = 0
    """When the next round is overdue; 0 if the shipper has stopped."""
    waiting: int = 0
    error: str = ""


def bucket_url(node: Node) -> str:
    """The URL of the database's bucket; "" if continuous backup is off."""
    node.catalog.count()
    return node.catalog.shipping.url


def required_url(node: Node) -> str:
    """Like `bucket_url`, but raises InvalidConfig if continuous backup is off."""
    if url := bucket_url(node):
        return url
    raise InvalidConfig(
        "This database has no continuous backup. Start it with `pyesdb serve --backup-to URL`, or "
        "specify the URL of an existing backup."
    )


def append_event(node: Node, kind: str, data: dict[str, Any]) -> int:
    """Append an event to the catalog's stream `$backup`, and return its position."""
    while True:
        node.catalog.count()
        version = node.catalog.shipping.version
        with suppress(WrongExpectedVersion):
            position = append_to_catalog(node.system, shipping.STREAM, version, kind, data)
            node.catalog.count()  # applies the event to this process
            return position


def switch_on(node: Node, url: str) -> None:
    """Switch on all journals. Raises NewerFormat in a cluster before its upgrade."""
    if node.replication and node.machine() < SINCE_MACHINE:
        raise NewerFormat("Continuous backup begins after `pyesdb cluster upgrade`.")
    if bucket_url(node) != url:
        append_event(node, shipping.STARTED, {"url": url})


def switch_off(node: Node) -> None:
    """Stop all journals, and empty the journals in this directory. The bucket is not changed."""
    if node.shipper is not None or node.lock_file(SHIPPER_LOCK).holder() is not None:
        raise InvalidConfig(
            "A shipper is running. Nothing was changed. Stop `pyesdb backup ship`, or restart the "
            "server without backup_to."
        )
    if bucket_url(node):
        append_event(node, shipping.STOPPED, {})
    with typed_errors(node.base):
        for store_id in node.catalog.records():
            with suppress(FileNotFoundError):  # no lock is needed, because no record matters now
                journal.clear(node.layout.folder(store_id))
        remove_file(node.base / REPORT, missing_ok=True)


def save_report(node: Node, report: Report) -> None:
    """Publish a report. If that fails, readers see that the previous report is overdue."""
    staged = node.base / f"{REPORT}-new"
    with suppress(OSError):
        with open(staged, "wb", opener=partial(os.open, mode=0o600)) as file:
            file.write(msgspec.json.encode(report))
        replace_file(staged, node.base / REPORT)


def read_report(node: Node) -> Report | None:
    """The last report of any shipper of this directory."""
    try:
        return msgspec.json.decode((node.base / REPORT).read_bytes(), type=Report)
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError):
        return None


def status(node: Node) -> BackupStatus:
    """Return the backup status without contacting the bucket."""
    shipper, now = node.shipper, now_us()
    url = shipper.url if shipper else bucket_url(node)
    if not url:
        return BackupStatus()
    report = read_report(node) or Report(node.catalog.shipping.started or now)
    is_fresh = now <= report.valid_until
    is_complete = is_fresh and not (report.waiting or report.error)
    lag = 0.0 if is_complete else max(0, now - report.complete_until) / 1e6
    return BackupStatus(url, shipper is not None or is_fresh, lag, report.waiting, report.error)
