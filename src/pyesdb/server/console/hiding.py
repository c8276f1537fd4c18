"""Explains which events a retention change would hide, and asks the user to confirm."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyesdb.model.wording import plural
from pyesdb.server.console.routes import Form

SETTINGS = ("max_age", "max_count")
Limits = Mapping[str, Any]
"""Limits by setting name. None means unlimited; an omitted setting uses the server's value."""


def confirm_limits(form: Form, streams: str, before: Limits, after: Limits) -> None:
    """Raise ConfirmationRequired if a retention limit on `streams` may become stricter."""
    sentences: list[str] = []
    for name in SETTINGS:
        old, new = before.get(name), after.get(name)
        if name in before and name not in after:
            sentences.append(
                f"If the server has a lower {name}, that limit hides events in {streams}."
            )
        elif new and (old is None or new < old):
            events = (
                f"all events older than {format_long_duration(new)}"
                if name == "max_age"
                else f"all but the newest {plural(new, 'event')}"
            )
            sentences.append(f"This hides {events} in {streams}, now and in the future.")
    if sentences:
        form.confirm(" ".join([*sentences, "Hidden events never come back."]))


def format_long_duration(seconds: float) -> str:
    """Format a duration exactly, with its unit spelled out: "6 minutes"."""
    for length, unit in (86_400, "day"), (3_600, "hour"), (60, "minute"), (1, "second"):
        if seconds % length == 0:
            return plural(int(seconds // length), unit)
    return f"{seconds:,} seconds"
