"""One event as a page, its chain of causes, and its data as a file."""

from starlette.responses import Response

from pyesdb.model.calls import browsing as b
from pyesdb.model.errors import RequestError
from pyesdb.model.formats.encoding import is_json
from pyesdb.server.console import payloads
from pyesdb.server.console.forms import check_started_here
from pyesdb.server.console.panel import load_panel, read_event_at
from pyesdb.server.console.routes import View, page
from pyesdb.server.console.visit import Visit, attempt, parse_whole_number


def _parse_position(visit: Visit) -> int:
    position = visit.number("position")
    if position is None:
        raise RequestError("The address has no position. Open the event from a list.")
    return position


@page("/stores/{store}/event")
async def show_event(visit: Visit) -> View:
    """Show an event with its causes. The panels of other pages load the chain from here."""
    position = _parse_position(visit)
    panel = await load_panel(visit, position)
    known_positions = [parse_whole_number(word) for word in visit.text("known").split("-")]
    related = b.Related(
        position, visit.number("low"), visit.number("high"), tuple(filter(None, known_positions))
    )
    return View("event.html", shown=panel, chain=await attempt(visit.ask(related)))


@page("/stores/{store}/event/data")
async def download_data(visit: Visit) -> Response:
    """Send the data byte for byte. Never use the event's content type, which could be HTML."""
    event = await read_event_at(visit, _parse_position(visit))
    is_text = payloads.as_text(event.data) is not None
    headers = {"content-security-policy": "sandbox; default-src 'none'"}
    if is_text and visit.text("as") == "text":
        return Response(event.data, 200, headers, "text/plain")
    check_started_here(visit)
    suffix = "json" if is_json(event.content_type) else "txt" if is_text else "bin"
    name = f"{event.store}-{event.position}.{suffix}"
    headers["content-disposition"] = f'attachment; filename="{name}"'
    return Response(event.data, 200, headers, "application/octet-stream")
