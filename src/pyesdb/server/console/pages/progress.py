"""Reports the progress of a long request, which a script identifies by the header `console-job`."""

from collections.abc import Callable, Generator
from contextlib import contextmanager

from starlette.responses import JSONResponse, Response

from pyesdb.server.console.routes import page
from pyesdb.server.console.visit import Visit

_running: dict[tuple[str, str], dict[str, int]] = {}
"""The progress of each running job, by token name and job name."""


@contextmanager
def report_progress(visit: Visit) -> Generator[Callable[[int, int], None]]:
    """Yield an `on_progress` callback that publishes the progress of this request."""
    key = visit.handle.identity.name, visit.request.headers.get("console-job", "")
    counters = _running[key] = {}
    try:
        yield lambda done, total: counters.update(done=done, total=total)
    finally:
        _running.pop(key, None)


@page("/progress")
async def send_progress(visit: Visit) -> Response:
    """Send `done` and `total`. They are missing if this node has no progress for the job."""
    return JSONResponse(dict(_running.get((visit.handle.identity.name, visit.required("job")), {})))
