"""The Jinja environment, the static files, and the rendering of a page."""

import asyncio
import threading
from functools import cache, partial
from hashlib import sha256
from importlib.resources import files
from typing import Any
from uuid import uuid4

import jinja2
from jinja2.runtime import Context
from starlette.responses import HTMLResponse

from pyesdb.model import wording
from pyesdb.model.calls.browsing import BLOCKED_MAX, DEADLINES_MAX
from pyesdb.model.errors import PyesdbError
from pyesdb.model.losses import explain_loss
from pyesdb.model.subscriptions import RETRIES_COUNTED
from pyesdb.server.console import charts, filter_line, formats, payloads
from pyesdb.server.console.routes import View
from pyesdb.server.console.visit import Visit

_PACKAGE = "pyesdb.server.console"


@cache
def static_files() -> tuple[str, dict[str, bytes]]:
    """Return the digest of all static files, and their contents by name.

    All files share one digest, because the JavaScript modules import each other by relative URL.
    """
    folder = files(_PACKAGE) / "static"
    contents = {file.name: file.read_bytes() for file in folder.iterdir() if file.is_file()}
    return sha256(repr(sorted(contents.items())).encode()).hexdigest()[:12], contents


class _ListedContext(Context):
    """Adds itself to the page's variable `contexts`, so that `_render` can empty it."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.parent.get("contexts", []).append(self)


class _Environment(jinja2.Environment):
    """Compiles a template once, although several threads may render their first pages at once."""

    _loading = threading.Lock()

    def get_template(self, *args: Any, **options: Any) -> jinja2.Template:
        with self._loading:
            return super().get_template(*args, **options)


@cache
def environment() -> jinja2.Environment:
    """Return the environment of all templates."""
    env = _Environment(
        loader=jinja2.PackageLoader(_PACKAGE),
        autoescape=True,
        finalize=formats.to_printable,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    env.context_class = _ListedContext
    filters = (
        formats.bdi, formats.verbatim, formats.sentence, formats.number, formats.size,
        formats.duration, formats.ago, formats.age_s, formats.colour, formats.period,
        formats.short_type, formats.from_now,
        wording.plural,
    )  # fmt: skip
    untyped_env: Any = env
    untyped_env.filters |= {function.__name__: function for function in filters}
    untyped_env.tests["failed"] = _is_failed
    untyped_env.globals |= {
        "charts": charts,
        "explain_loss": explain_loss,
        "formats": formats,
        "payloads": payloads,
        "term": filter_line.format_term,
        "new_key": uuid4,
    }
    return env


def _is_failed(value: object) -> bool:
    return isinstance(value, PyesdbError)


async def render(visit: Visit, view: View, status: int = 200, **more: object) -> HTMLResponse:
    """Render a view on a thread, so that the event loop keeps answering other clients."""
    return HTMLResponse(await asyncio.to_thread(_render, visit, view, more), status)


def _render(visit: Visit, view: View, extra: dict[str, object]) -> str:
    contexts: list[Context] = []
    shared: dict[str, object] = {
        "contexts": contexts,
        "BLOCKED_MAX": BLOCKED_MAX,
        "DEADLINES_MAX": DEADLINES_MAX,
        "RETRIES_COUNTED": RETRIES_COUNTED,
        "visit": visit,
        "url": visit.url,
        "here": visit.here,
        "static": visit.url(f"/static/{static_files()[0]}"),
        "date": partial(formats.date, zone=visit.zone),
        "time": partial(formats.time, zone=visit.zone),
        "moment": partial(formats.moment, zone=visit.zone),
        "zone_label": "UTC" if str(visit.zone) == "UTC" else "local",
        "titles": partial(formats.titles, zone=visit.zone),
        "with_local_times": partial(formats.with_local_times, zone=visit.zone),
        "local": partial(formats.to_zone, zone=visit.zone),
    }
    load = environment().get_template
    try:
        parts = load("parts.html").make_module(shared)
        return load(view.template).render(shared | extra | view.values, ui=parts)
    finally:
        # A macro and its context refer to each other. So a large event or result would stay in
        # memory until the next garbage collection, and count in no token's budget.
        for context in contexts:
            context.parent, context.vars = {}, {}
