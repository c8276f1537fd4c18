"""The file in which the shipper reports its last round to the other processes of its directory."""

import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median_high

import msgspec

from pyesdb.engine.node.node import Node
from pyesdb.platform.files import replace_file
from pyesdb.platform.processes import get_boot_id

FILE_NAME = ".pyesdb.backup"
FOLD = -1
"""The key of a running fold among the uploads. No store has this incarnation."""
STARTED_EMPTY = "This server has started with an empty database"
"""Begins the notice that advises a restore. A finished restore makes that notice obsolete."""
_INTERVALS_MAX = 9


class Confirmation(msgspec.Struct, frozen=True):
    """Records that a round at `time` found nothing to ship after a node's pack `number`."""

    time: int = 0
    number: int = 0
    session: str = ""


class Report(msgspec.Struct, frozen=True):
    """The result of the shipper's last round. Times are microseconds since 1970."""

    complete_until: int
    """The bucket has all changes from before this time."""
    valid_until: int = 0
    """When the next round is overdue; 0 if the shipper has stopped."""
    waiting: int = 0
    error: str = ""
    url: str = ""
    place: str = ""
    """Identifies the directory whose shipper used `url`; see `identify_directory`."""
    position: int = 0
    """The bucket has the catalog up to this position."""
    recent: dict[int, int] = {}
    """The last shipped entry of each store whose entry is not older than `complete_until`."""
    intervals: tuple[int, ...] = ()
    """The interval of a running shipper, or the times between the last single runs."""
    notices: tuple[str, ...] = ()
    confirmation: Confirmation = Confirmation()
    folder: str = ""
    """The folder's name after a take-back. A rebuilt catalog recovers this name and `url`."""
    uploads: dict[int, float] = {}
    """See `MeasureUploads`."""
    is_server: bool | None = None
    """Whether the shipper was a server; None before release 0.7.0. An extra run, as for a purge,
    keeps the previous value."""
    bases_found: int = 0
    """When the bucket last had the newest base of each store."""

    @property
    def usual_interval(self) -> int:
        """The usual time between two rounds; 0 if it is unknown."""
        return median_high(self.intervals or (0,))

    def list_intervals(self, next_run: int) -> tuple[int, ...]:
        """Return the recent intervals, plus the interval up to `next_run` if it is positive."""
        interval = next_run - self.complete_until
        return (*self.intervals, interval)[-_INTERVALS_MAX:] if interval > 0 else self.intervals


def identify_directory(node: Node) -> str:
    """Return an identifier that differs between a directory and each of its copies.

    A copy of the files has another inode, a mounted snapshot another device, and a cloned machine
    another boot id. After a reboot, the original counts as a copy until its next round.
    """
    status = os.stat(node.base)
    return f"{get_boot_id()}:{status.st_dev}:{status.st_ino}"


def is_other_directory(node: Node, report: Report) -> bool:
    """Whether a report was copied from another directory. Reboots and mounts keep the inode."""
    return report.place.rpartition(":")[2] not in ("", str(os.stat(node.base).st_ino))


def save_report(node: Node, report: Report) -> None:
    """Publish a report. If that fails, readers see that the previous report is overdue."""
    staged = node.base / f"{FILE_NAME}-new"
    with suppress(OSError):
        with open(staged, "wb", opener=partial(os.open, mode=0o600)) as file:
            file.write(msgspec.json.encode(report))
        replace_file(staged, node.base / FILE_NAME)


def read_report(base: Path) -> Report | None:
    """Read a shipper's last report. A copied directory has the report of the original."""
    try:
        return msgspec.json.decode((base / FILE_NAME).read_bytes(), type=Report)
    except OSError, msgspec.MsgspecError, UnicodeDecodeError:
        return None
