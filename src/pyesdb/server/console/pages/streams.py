"""The list of a store's streams, and the actions that change a stream."""

from __future__ import annotations

from pyesdb.config import text
from pyesdb.model import browsing as b
from pyesdb.model.errors import RequestError
from pyesdb.model.states import StreamState
from pyesdb.model.wording import counted
from pyesdb.server.console.frame import store_view
from pyesdb.server.console.routes import Done, Field, Form, Question, View, action, page
from pyesdb.server.console.setting_fields import duration_text
from pyesdb.server.console.visit import PAGE_ROWS, Visit, attempt

_UNTIL_SCAVENGE = "The store's list of events shows them until a scavenge removes them."


@page("/stores/{store}/streams")
async def streams(visit: Visit) -> View:
    """Show one page of streams, by name."""
    show = visit.choice("show", "active", "all")
    query = b.StreamRows(visit.text("q"), visit.text("after"), PAGE_ROWS, deleted=show == "all")
    return await store_view(visit, "streams.html", found=await attempt(visit.ask(query)), show=show)


def _page_of(visit: Visit) -> str:
    return visit.url("/stores/{store}/stream", name=visit.text("name"))


@action("/stores/{store}/stream/retention", needs="manage")
async def retention(visit: Visit) -> Question:
    """Limit the age and the number of a stream's events."""
    info = await visit.store.stream_info(visit.required("name"))

    async def submit(form: Form) -> Done:
        age = form.text("max_age").strip()
        if age.replace(".", "", 1).isdigit():
            raise RequestError(f"The age {age:.20} has no unit. Add one: d, h, min or s.")
        await visit.store.set_stream_metadata(
            info.stream,
            max_age=text.duration(age, "The age") if age else None,
            max_count=form.number("max_count"),
        )
        return Done("Saved the retention of this stream.", _page_of(visit))

    age = duration_text(info.max_age.total_seconds()) if info.max_age else ""
    fields = [
        Field("max_age", "Keep events for", age, "For example 30d or 12h.", is_half=True),
        Field("max_count", "Keep at most", info.max_count or "", "Events.", is_half=True),
    ]
    about = (
        "Older events are hidden, and raising a limit later does not bring them back. An empty "
        "field leaves the limit to the store's settings."
    )
    title, limits = f"Retention of {info.stream}", (info.max_age, info.max_count)
    return Question(title, about, "Save", submit, _page_of(visit), fields, subject=limits)


@action("/stores/{store}/stream/truncate", needs="manage")
async def truncate(visit: Visit) -> Question:
    """Hide the events before a version."""
    info = await visit.store.stream_info(visit.required("name"))

    async def submit(form: Form) -> Done:
        form.required("version")
        version = form.number("version") or 0
        after = await visit.store.truncate_stream(info.stream, before_version=version)
        return Done(f"Truncated. The stream has {counted(after.count, 'event')}.", _page_of(visit))

    hint = f"The stream has the versions {info.first_version:,} to {info.version:,}."
    return Question(
        f"Truncate {info.stream}?",
        f"The events before this version are hidden permanently. {_UNTIL_SCAVENGE}",
        "Truncate",
        submit,
        _page_of(visit),
        [Field("version", "First version to keep", hint=hint, required=True)],
        is_dangerous=True,
    )


@action("/stores/{store}/stream/delete", needs="write")
async def delete(visit: Visit) -> Question:
    """Delete a stream, unless it has grown since the question counted its events."""
    info = await visit.store.stream_info(visit.required("name"))

    async def submit(form: Form) -> Done:
        await visit.store.delete_stream(info.stream, expected=info.version)
        return Done("Deleted the stream.", _page_of(visit))

    return Question(
        f"Delete {info.stream} with its {counted(info.count, 'event')}?",
        f"The events are hidden permanently. {_UNTIL_SCAVENGE} An append revives the stream.",
        "Delete stream",
        submit,
        _page_of(visit),
        is_dangerous=True,
        subject=info.version,
    )


@action("/stores/{store}/stream/tombstone", needs="manage")
async def tombstone(visit: Visit) -> Question:
    """Delete a stream, and block its name, unless it has grown since the question."""
    info = await visit.store.stream_info(visit.required("name"))

    async def submit(form: Form) -> Done:
        is_unused = info.version < 0
        expected = StreamState.NO_STREAM if is_unused else info.version
        await visit.store.tombstone_stream(info.stream, expected=expected, missing_ok=is_unused)
        return Done("Tombstoned the stream.", _page_of(visit))

    return Question(
        f"Tombstone {info.stream} with its {counted(info.count, 'event')}?",
        f"The events are hidden permanently. {_UNTIL_SCAVENGE} The name can never be used again.",
        "Tombstone stream",
        submit,
        _page_of(visit),
        is_dangerous=True,
        name_to_type=info.stream,
        subject=info.version,
    )
