"""The progress of a projection."""

from dataclasses import dataclass
from uuid import UUID

from pyesdb.model.losses import LossKind


@dataclass(frozen=True)
class ProjectionStatus:
    """The checkpoint of the read model, and the head of the store."""

    name: str
    store: str
    position: int
    """The last examined position, whether or not its event was selected."""
    head: int
    """The store's last position."""
    owner: str
    """The projector that started last."""
    built: int | None = None
    """The `version` that started or last rebuilt the store's rows. None if there are no rows, or
    if the checkpoint does not record it."""
    missed: int | None = None
    """The position of the first event that another release of the projection has skipped. `lag`
    then counts from there, until a rebuild."""
    error: str | None = None
    """Why the projection cannot continue, if that is known."""
    superseded_by: int | None = None
    """A higher version that has run for this store."""
    loss: LossKind | None = None
    """Why the store's rows are incomplete, until a rebuild or `accept_loss`. `error` has the
    details."""
    skipped: tuple[int, ...] = ()
    """The positions of the events that an operator has skipped; see `Projection.skip`."""
    is_unchecked: bool = False
    """Whether changed handlers have continued the rows without a check that confirmed them, or
    despite a difference. This ends with a rebuild, a confirmed change, or a rollback before these
    handlers have had an event."""

    @property
    def lag(self) -> int:
        """The number of the store's positions that have not been examined yet."""
        return max(0, self.head - (self.position if self.missed is None else self.missed - 1))


@dataclass(frozen=True)
class SkippedEvent:
    """The result of `Projection.skip`."""

    name: str
    store: str
    position: int
    id: UUID
    error: str | None
    """Why the event has failed. None if `rebuild` has raised that error, which is not stored."""
