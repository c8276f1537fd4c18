"""The warning about continuous backup that `doctor` and the console share."""

from typing import NamedTuple

from pyesdb.model.continuous_backup import BackupStatus

LATE_S = 300.0
"""A shorter lag is normal in a cluster, and while a base is uploaded."""


class BackupWarning(NamedTuple):
    """What is wrong, and what to do about it."""

    what: str
    advice: str


def warning_of(status: BackupStatus) -> BackupWarning | None:
    """Return None if continuous backup works, or is off."""
    if status.error:
        return BackupWarning("Continuous backup fails.", status.error)
    if status.url and not status.running:
        return BackupWarning(
            "Continuous backup has no running shipper.",
            "Run `pyesdb serve --backup-to URL` or `pyesdb backup ship URL`, or end it with "
            "`pyesdb backup stop`.",
        )
    if status.lag > LATE_S:
        return BackupWarning(
            "Continuous backup is late.", "Check the log, and the connection to the bucket."
        )
    return None
