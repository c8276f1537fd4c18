"""The form that appends an event. It stores the text of the data unchanged."""

from codecs import BOM_UTF8
from uuid import uuid5

import msgspec

from pyesdb.model.errors import InvalidEvent, RequestError
from pyesdb.model.events import NewEvent
from pyesdb.model.formats.encoding import JSON, is_json, json_problem
from pyesdb.model.formats.json_text import explain_malformed
from pyesdb.model.names import EVENTS
from pyesdb.model.states import ExpectedVersion, StreamState
from pyesdb.server.console import payloads
from pyesdb.server.console.panel import read_event_at
from pyesdb.server.console.routes import ActionForm, ActionResult, Field, Form, action
from pyesdb.server.console.visit import Visit, parse_whole_number

_STATES = {"": StreamState.ANY, "none": StreamState.NO_STREAM, "exists": StreamState.EXISTS}


@action("/stores/{store}/append", needs="write")
async def append(visit: Visit) -> ActionForm:
    """Append one event. The parameters `stream` and `like` (a position) prefill the form."""
    position = visit.number("like")
    original = None if position is None else await read_event_at(visit, position)
    stream = original.stream if original else visit.text("stream")

    def get_page_url(name: str) -> str:
        is_on_stream = stream and name
        return visit.url("/stores/{store}/stream", name=name) if is_on_stream else events_url

    async def submit(form: Form) -> ActionResult:
        name, expected = form.trimmed("stream", stream), _parse_expected_version(form)
        form.required("type")
        event = _parse_event(form, form.trimmed("type", original.type if original else ""))
        result = await visit.store.append(
            name or None, event, expected=expected, command_id=form.key
        )
        message = f"Appended {event.type} at position {result.position:,}."
        return ActionResult(message, get_page_url(name) if visit.may("read") else visit.url("/"))

    events_url = visit.url("/stores/{store}")
    data = (payloads.as_text(original.data) or "") if original else "{\n  \n}"
    fields = [
        Field(
            "stream", "Stream", "" if stream == EVENTS else stream, placeholder="order-1",
            is_half=True,
        ),
        Field(
            "type", "Type", original.type if original else "", required=True,
            placeholder="OrderPlaced", is_half=True,
        ),
        Field("data", "Data", data, kind="area"),
        Field(
            "tags", "Tags", "\n".join(original.tags) if original else "", kind="area", rows=2,
            placeholder="One on each line", is_half=True,
        ),
        Field("metadata", "Metadata", kind="area", rows=2, placeholder="{}", is_half=True),
        Field(
            "expected", "Expected version", placeholder="any", is_half=True,
            hint="The stream's last version, none for a new stream, or exists.",
        ),
        Field(
            "content_type", "Content type", original.content_type if original else JSON,
            is_half=True,
        ),
    ]  # fmt: skip
    title, about = f"Append to {visit.store_id}", "An event cannot be changed once it is stored."
    return ActionForm(title, about, "Append", submit, get_page_url(stream), fields, is_wide=True)


def _parse_event(form: Form, type_: str) -> NewEvent:
    content_type, data = form.text("content_type").strip() or JSON, form.text("data").encode()
    if is_json(content_type):
        data = data.removeprefix(BOM_UTF8)
        data = data if data.strip() else b"{}"
        if reason := json_problem(data):
            raise InvalidEvent(f"The data is not JSON, so nothing was stored: {reason}.")
    text = form.text("metadata").removeprefix("\ufeff").strip() or "null"
    try:
        metadata = msgspec.json.decode(text, type=dict[str, msgspec.Raw] | None)
    except (msgspec.MsgspecError, RecursionError) as error:
        reason = explain_malformed(text.encode(), error)
        raise InvalidEvent(
            f"The metadata is not a JSON object, so nothing was stored: {reason}."
        ) from None
    return NewEvent(
        type_,
        data,
        content_type=content_type,
        metadata=metadata,
        tags=[line.strip() for line in form.text("tags").split("\n") if line.strip()],
        id=uuid5(form.key, "event"),  # a repeated command must have the same content
    )


def _parse_expected_version(form: Form) -> ExpectedVersion:
    text = form.text("expected").strip().lower()
    expected = _STATES.get("" if text == "any" else text, parse_whole_number(text))
    if expected is None:
        raise RequestError(
            f"The expected version must be a number, any, none or exists, not {text!r:.60}."
        )
    return expected
