"""The list of a store's streams, and the actions that change a stream."""

from functools import partial
from typing import Any

from pyesdb.model.calls import administration as a
from pyesdb.model.calls import browsing as b
from pyesdb.model.durations import parse_duration
from pyesdb.model.states import StreamState
from pyesdb.model.summaries import describe_recovery
from pyesdb.model.wording import plural
from pyesdb.server.console import audit_log
from pyesdb.server.console.frame import store_view
from pyesdb.server.console.retention_changes import confirm_limits
from pyesdb.server.console.routes import ActionForm, ActionResult, Field, Form, View, action, page
from pyesdb.server.console.setting_fields import check_unit, format_duration_input
from pyesdb.server.console.visit import PAGE_ROWS, Visit, attempt

_UNTIL_SCAVENGE = "The store's list of events shows them until a scavenge removes them."
_RECOVERABLE = "Until then, a user with the right 'manage' can recover them."


@page("/stores/{store}/streams")
async def list_streams(visit: Visit) -> View:
    """Show one page of streams, by name. If no name begins with the text, search within names."""
    show = visit.choice("show", "active", "all")
    text, match = visit.trimmed("q"), visit.choice("match", "start", "anywhere")
    rows = partial(b.StreamRows, after=visit.text("after"), limit=PAGE_ROWS, deleted=show == "all")
    if text and not visit.text("match"):
        first = await attempt(visit.ask(rows(text, after="", limit=1)))
        match = "anywhere" if first == b.StreamPage([], None) else "start"
    query = rows(text) if match == "start" else b.StreamSearch(rows(), text)
    listing = await attempt(visit.ask(query))
    return await store_view(visit, "streams.html", found=listing, show=show, match=match)


def _stream_url(visit: Visit) -> str:
    return visit.url("/stores/{store}/stream", name=visit.text("name"))


@action("/stores/{store}/stream/retention", needs="manage")
async def edit_retention(visit: Visit) -> ActionForm:
    """Limit the age and the number of a stream's events."""
    info = await visit.store.stream_info(visit.required("name"))

    async def submit(form: Form) -> ActionResult:
        age = form.trimmed("max_age")
        check_unit(age, "max_age")
        old = {
            "max_age": info.max_age and info.max_age.total_seconds(),
            "max_count": info.max_count,
        }
        new: dict[str, Any] = {
            "max_age": parse_duration(age, "The age") if age else None,
            "max_count": form.number("max_count"),
        }
        config = (await visit.handle.administer(a.DescribeStore(visit.store_id))).config
        before, after = (
            {name: own[name] or getattr(config, name) for name in own} for own in (old, new)
        )
        if info.count > (new["max_count"] or info.count):
            before["max_count"] = None  # an inherited limit may not have applied yet
        confirm_limits(form, before, after, info.stream, is_own=bool(new["max_count"]))
        entry = "StreamRetentionChanged", await audit_log.stream(visit, info.stream, settings=new)
        await visit.store.set_stream_metadata(info.stream, **new)
        return ActionResult("Saved the retention of this stream.", _stream_url(visit), audit=entry)

    age = format_duration_input(info.max_age.total_seconds()) if info.max_age else ""
    fields = [
        Field("max_age", "Keep events for", age, "For example 30d or 12h.", is_half=True),
        Field("max_count", "Keep at most", info.max_count or "", "Events.", is_half=True),
    ]
    about = (
        "Older events are hidden. Until a scavenge, you can raise a limit and recover them. An "
        "empty field leaves the limit to the store's settings."
    )
    title, limits = f"Retention of {info.stream}", (info.max_age, info.max_count)
    return ActionForm(title, about, "Save", submit, _stream_url(visit), fields, subject=limits)


@action("/stores/{store}/stream/truncate", needs="manage")
async def truncate_stream(visit: Visit) -> ActionForm:
    """Hide the events before a version."""
    info = await visit.store.stream_info(visit.required("name"))

    async def submit(form: Form) -> ActionResult:
        form.required("version")
        version = form.number("version") or 0
        data = await audit_log.stream(visit, info.stream, before_version=version)
        result = await visit.store.truncate_stream(info.stream, before_version=version)
        message = f"Truncated. The stream has {plural(result.count, 'event')}."
        return ActionResult(message, _stream_url(visit), audit=("StreamTruncated", data))

    hint = f"The stream has the versions {info.first_version:,} to {info.version:,}."
    return ActionForm(
        f"Truncate {info.stream}?",
        f"The events before this version are hidden. {_UNTIL_SCAVENGE} {_RECOVERABLE}",
        "Truncate",
        submit,
        _stream_url(visit),
        [Field("version", "First version to keep", hint=hint, required=True)],
        is_dangerous=True,
    )


@action("/stores/{store}/stream/delete", needs="write")
async def delete_stream(visit: Visit) -> ActionForm:
    """Delete a stream, unless events were appended after the confirmation form was shown."""
    info = await visit.store.stream_info(visit.required("name"))

    async def submit(form: Form) -> ActionResult:
        entry = "StreamDeleted", await audit_log.stream(visit, info.stream, events=info.count)
        await visit.store.delete_stream(info.stream, expected=info.version)
        return ActionResult("Deleted the stream.", _stream_url(visit), audit=entry)

    return ActionForm(
        f"Delete {info.stream} with its {plural(info.count, 'event')}?",
        f"The events are hidden. {_UNTIL_SCAVENGE} {_RECOVERABLE} An append revives the stream "
        "without them. Its snapshots and deadlines are dropped permanently.",
        "Delete stream",
        submit,
        _stream_url(visit),
        is_dangerous=True,
        subject=info.version,
    )


@action("/stores/{store}/stream/recover", needs="manage")
async def recover_stream(visit: Visit) -> ActionForm:
    """Recover a stream, unless its revision has changed since the form was shown."""
    info = await visit.store.stream_info(visit.required("name"))

    async def submit(_: Form) -> ActionResult:
        result = await visit.store.recover_stream(info.stream)  # the node writes the audit entry
        return ActionResult(describe_recovery(result), _stream_url(visit), warnings=result.warnings)

    change = "truncation or expiry" if info.state == "active" else "deletion"
    return ActionForm(
        f"Undo the {change} of {info.stream}?",
        "The events become visible again, with their ids and positions. No subscription receives "
        "them twice. Events that a scavenge has removed or that a limit hides do not return.",
        "Recover stream",
        submit,
        _stream_url(visit),
        subject=info.revision,
    )


@action("/stores/{store}/stream/tombstone", needs="manage")
async def tombstone_stream(visit: Visit) -> ActionForm:
    """Delete a stream and block its name, unless the stream grew since the form was shown."""
    info = await visit.store.stream_info(visit.required("name"))

    async def submit(form: Form) -> ActionResult:
        is_unused = info.version < 0
        expected = StreamState.NO_STREAM if is_unused else info.version
        entry = "StreamTombstoned", await audit_log.stream(visit, info.stream, events=info.count)
        await visit.store.tombstone_stream(info.stream, expected=expected, missing_ok=is_unused)
        return ActionResult("Tombstoned the stream.", _stream_url(visit), audit=entry)

    return ActionForm(
        f"Tombstone {info.stream} with its {plural(info.count, 'event')}?",
        f"The events are hidden permanently. {_UNTIL_SCAVENGE} The name can never be used again.",
        "Tombstone stream",
        submit,
        _stream_url(visit),
        is_dangerous=True,
        name_to_type=info.stream,
        subject=info.version,
    )
