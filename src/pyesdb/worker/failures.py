"""Converts a projection's error for the worker's report to the server; see `reporting`."""

from datetime import datetime

from pyesdb.model.calls import worker_reports as w
from pyesdb.projections import HandlerFailed, ProjectionSuperseded


def to_reportable(text: str, limit: int = w.LABEL_MAX) -> str:
    """Shorten a text, and escape its lone surrogates, which UTF-8 cannot encode."""
    text = text[: limit + 1].encode("utf-8", "backslashreplace").decode()
    return text if len(text) <= limit else text[: limit - 1] + "…"


def describe_failure(error: BaseException, since: datetime) -> w.ProjectionFailure:
    """Describe a failure for the server. For HandlerFailed, use its event and its cause."""
    event, is_superseded = None, isinstance(error, ProjectionSuperseded)
    if isinstance(error, HandlerFailed) and error.__cause__ is not None:
        names = to_reportable(error.event.type), to_reportable(error.event.stream)
        event, error = w.FailedEvent(error.event.position, *names), error.__cause__
    text = to_reportable(f"{type(error).__name__}: {error}", w.ERROR_MAX)
    return w.ProjectionFailure(text, since, event, is_superseded)
