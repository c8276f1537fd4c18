"""Chooses the backup window, which determines the backups that a fold deletes.

Invariant: only an explicit value shortens the window, and only a day after it was first given.
"""

from pyesdb.config.text import format_duration
from pyesdb.engine.node.catalog.shipping import DEFAULT_WINDOW_US, Window
from pyesdb.engine.shipping.objects import Index
from pyesdb.model.durations import SECONDS_MAX, to_datetime

FOREVER_US = SECONDS_MAX * 1_000_000
GRACE_US = 86_400_000_000
_HOUR_US = 3_600_000_000


def choose_window(stored: Window | None, wanted: int | None, index: Index, now: int) -> Window:
    """Return the window that applies from now on. `wanted` is the configured value, if any."""
    stored = stored or _infer_window(wanted, index, now)
    if wanted is None or wanted == stored.length:
        return stored
    current = stored.at(now)
    return Window(wanted) if wanted >= current else Window(wanted, current, now + GRACE_US)


def _infer_window(wanted: int | None, index: Index, now: int) -> Window:
    """The window to assume for a new backup, or for one of 0.2.0, which recorded none.

    A base that the assumed window would have deleted proves a longer window. Then nothing expires.
    """
    if index.catalog is not None and index.catalog.window:  # the catalog was rebuilt
        return Window(index.catalog.window)
    length = wanted if wanted is not None and wanted >= GRACE_US else DEFAULT_WINDOW_US

    def has_expired(time: int) -> bool:
        return any(history.has_expired(time - length) for history in index.stores.values())

    if has_expired(index.time - 2 * _HOUR_US):  # the last shipper had a longer window
        return Window(FOREVER_US)
    return Window(length, FOREVER_US, now + GRACE_US) if has_expired(now) else Window(length)


def describe_window_risk(window: Window | None, now: int) -> str:
    """Return a warning about a shrinking, unknown or very short window; otherwise ""."""
    if window is None:
        return ""
    length = format_duration(window.length / 1e6)
    remedy = "specify the right window with its unit, such as 90d (--window, or backup_window)."
    if now < window.begins:
        return (
            f"The backup window shrinks to {length} at {format_second(window.begins)}. The times "
            f"before {format_second(max(0, window.begins - window.length))} will then be deleted "
            f"from the bucket. To keep them, {remedy}"
        )
    if window.length == FOREVER_US:
        return f"The backup window is unknown, so nothing expires. To end that, {remedy}"
    if window.length < _HOUR_US:
        return f"The backup window is only {length}. If that is a mistake, {remedy}"
    return ""


def format_second(time: int) -> str:
    """Format a time in UTC, without fractions of a second."""
    return f"{to_datetime(time):%Y-%m-%dT%H:%M:%SZ}"
