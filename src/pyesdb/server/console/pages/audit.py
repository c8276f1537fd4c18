"""The audit of the database or of one store, with the newest entry first."""

import re
from datetime import datetime
from typing import Any, NamedTuple

from pyesdb.config.settings import BY_NAME
from pyesdb.model.calls import administration as a
from pyesdb.model.durations import to_datetime
from pyesdb.model.events import RecordedEvent
from pyesdb.model.formats.encoding import is_array
from pyesdb.model.members import parse_member_list
from pyesdb.server.console import audit_log, formats, setting_fields
from pyesdb.server.console.frame import store_view
from pyesdb.server.console.routes import View, page
from pyesdb.server.console.visit import PAGE_ROWS, Visit, attempt

_WINDOW, _WINDOWS_MAX = 500, 10
"""The audit can only be read forwards, so a page reads ranges of positions, newest first."""
_SHOWN = ("template", "as", "from", "stores", "may", "calls_per_second", "zone", "error", "reason")
"""The fields of an entry's data that the page shows, besides its settings."""


class AuditRow(NamedTuple):
    """One row of the audit. `kind` is the kind of its subject, such as "store" or "token"."""

    position: int
    created: datetime
    what: str
    kind: str
    subject: str
    actor: dict[str, object]
    details: list[tuple[str, str]]


async def _read_newest(visit: Visit) -> tuple[list[RecordedEvent], int | None]:
    """Return a page of events, and the value of `before` for the next page."""
    store_id, before = visit.store_id or None, visit.number("before")
    first = await visit.handle.administer(a.Audit(0, store_id, before))
    events, low = first.events, 0
    if first.following is not None:
        events, low = [], first.head if before is None else min(first.head, before - 1)
        for _ in range(_WINDOWS_MAX):
            high, low = low, max(0, low - _WINDOW)
            events = await _read_between(visit, low, high + 1) + events
            if len(events) > PAGE_ROWS or not low:
                break
    rows = events[::-1][:PAGE_ROWS]
    return rows, rows[-1].position if events[PAGE_ROWS:] else low + 1 if low else None


async def _read_between(visit: Visit, after: int, before: int) -> list[RecordedEvent]:
    events: list[RecordedEvent] = []
    while True:
        result = await visit.handle.administer(a.Audit(after, visit.store_id or None, before))
        events += result.events
        if result.following is None:
            return events
        after = result.following.low


def _to_entry(visit: Visit, event: RecordedEvent, target: tuple[str, str] | None) -> AuditRow:
    data: dict[str, Any] = event.json()
    settings: dict[str, Any] = data.get("settings") or {}
    details = [target] if target else []
    details += [
        (name, "reset" if value is None else setting_fields.format_value(name, value))
        for name, value in settings.items()
        if name in BY_NAME
    ]
    details += [(name, _format_value(data[name])) for name in _SHOWN if data.get(name)]
    if "expires" in data:
        expires = data["expires"] and datetime.fromisoformat(data["expires"])
        details.append(("expires", formats.moment(expires, visit.zone) if expires else "never"))
    if "trash_until" in data and not data.get("purge"):
        details.append(("kept until", formats.moment(to_datetime(data["trash_until"]), visit.zone)))
    details += [(f"{count:,} times", reason) for reason, count in data.get("reasons", {}).items()]
    if "reason" in event.metadata:
        details.append(("reason", _format_value(event.metadata["reason"])))
    kind, _, subject = event.stream.removeprefix("$").partition("-")
    if kind == "action":
        kind = "store"
        details += [
            (name.replace("_", " "), f"{data[name]:,}") for name in audit_log.FIELDS if name in data
        ]
    elif event.tags:  # a restored entry
        subject = event.tags[0]
    elif members := parse_member_list(event):
        subject, details = members.cluster, [("nodes", members.summary()), *details]
    title = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", event.type).capitalize()
    if event.type == "StoreCreated" and "backup" in data:
        title = "Store set back" if data.get("replace") else "Store restored"
        if time := data["backup"].get("time"):  # 0.6.0 did not record it
            details.insert(0, ("as of", formats.moment(to_datetime(time), visit.zone)))
    actor = event.metadata.get("actor", {})
    return AuditRow(event.position, event.time, title, kind, subject, actor, details)


def _format_value(value: object) -> str:
    return ", ".join(value) if is_array(value) else str(value)


@page("/audit")
@page("/stores/{store}/audit")
async def show_audit(visit: Visit) -> View:
    """Show the audit entries, each with its time, actor and host."""
    events, next_before = await _read_newest(visit)
    names = await attempt(audit_log.resolve_names(visit, events))
    names = names if isinstance(names, dict) else {}
    entries = [_to_entry(visit, event, names.get(event.position)) for event in events]
    values = {"entries": entries, "following": next_before}
    if visit.store_id:
        return await store_view(visit, "audit.html", **values)
    return View("audit.html", **values)
