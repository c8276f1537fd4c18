"""Errors that only projections raise. The package `pyesdb` exports the general errors."""

import pyesdb
from pyesdb.model.losses import mark_remedy


class HandlerFailed(pyesdb.Fault):
    """A handler raised an error. Its transaction was rolled back; the checkpoint is unchanged."""

    projection: str
    store: str
    event: pyesdb.RecordedEvent
    position: int


class ProjectionSuperseded(pyesdb.ConflictError):
    """A higher `version` of the projection has run in this read model. Nothing was changed."""

    projection: str
    store: str
    version: int
    """The version that is recorded in the read model."""


class ProjectionGap(pyesdb.ConflictError):
    """Another release of the projection has skipped the event at `position`. Rebuild it."""

    projection: str
    store: str
    position: int


class HandlersChanged(pyesdb.ConflictError):
    """Changed handlers give other rows than the stored ones, which may also have been edited."""

    projection: str
    store: str


class CheckpointsLost(pyesdb.ConflictError):
    """The read model has the projection's rows, but its checkpoints were dropped. Rebuild it."""

    projection: str
    store: str


class MigrationRequired(pyesdb.RequestError):
    """The table of checkpoints is missing or lacks columns, and this call cannot add them."""


class RebuildRefused(pyesdb.ConflictError):
    """A rebuild, a check or `forget` would lose data, or change other rows. It was rolled back."""

    projection: str
    store: str


def handler_error(
    projection: str, event: pyesdb.RecordedEvent, error: BaseException, hint: str
) -> HandlerFailed:
    """Build the error for an event whose handler raised `error`."""
    event_label = f"event {event.position} ({event.type})"
    cause = f"{type(error).__name__}: {error}".rstrip(".")
    return HandlerFailed(
        f"Projection {projection!r} failed at {event_label} of store {event.store!r}: {cause}"
        f"{f' ({hint})' if hint else ''}; its transaction was rolled back and the checkpoint is "
        "unchanged: correct the handler, or skip the event with "
        + mark_remedy("skip()", projection, event.store)
        + ".",
        projection=projection,
        store=event.store,
        event=event,
        position=event.position,
    )
