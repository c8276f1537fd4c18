"""Asks the user to confirm a retention limit that may become stricter."""

from collections.abc import Iterable, Mapping
from typing import Any

from pyesdb.model.config import StoreConfig
from pyesdb.model.wording import plural
from pyesdb.server.console.routes import Form

RETENTION_SETTINGS = ("max_age", "max_count")
Limits = Mapping[str, Any]
"""Limits by setting name. None means unlimited; an omitted setting uses the server's value."""


def get_limits(config: StoreConfig) -> dict[str, Any]:
    """Return the retention limits of a store."""
    return {name: getattr(config, name) for name in RETENTION_SETTINGS}


def changes_limits(settings: Iterable[str]) -> bool:
    """True if a change of these settings of a store may change its retention."""
    return any(name in (*RETENTION_SETTINGS, "template") for name in settings)


def confirm_limits(
    form: Form, before: Limits, after: Limits, stream: str, *, is_own: bool = False
) -> None:
    """Raise ConfirmationRequired if a retention limit may become stricter."""
    if texts := _explain_limits(before, after, stream, is_own_count=is_own):
        form.confirm(" ".join(texts))


def _explain_limits(before: Limits, after: Limits, stream: str, *, is_own_count: bool) -> list[str]:
    """Describe each retention limit that may become stricter.

    A stream's own max_count applies at once. An inherited one applies at the stream's next append.
    """
    texts: list[str] = []
    for name in RETENTION_SETTINGS:
        old, new = before.get(name), after.get(name)
        if name in before and name not in after:
            texts.append(f"If the server has a lower {name}, that limit hides events in {stream}.")
        elif new and (old is None or new < old):
            events = (
                f"all events older than {_format_duration(new)}"
                if name == "max_age"
                else f"all but the newest {plural(new, 'event')}"
            )
            when = "now and in the future."
            if name == "max_count" and not is_own_count:
                when = (
                    "from the stream's next append on, and not at a scavenge. To shorten a stream "
                    "now, set its own max_count."
                )
            texts.append(f"The new {name} hides {events} in {stream}, {when}")
    return [f"{text} A scavenge removes hidden events for good." for text in texts]


def _format_duration(seconds: float) -> str:
    """Format a duration exactly, with its unit spelled out: "6 minutes"."""
    for length, unit in (86_400, "day"), (3_600, "hour"), (60, "minute"), (1, "second"):
        if seconds % length == 0:
            return plural(int(seconds // length), unit)
    return f"{seconds:,} seconds"
